"""The logs of observed scripts, on which the diagnosis is tested without training."""
