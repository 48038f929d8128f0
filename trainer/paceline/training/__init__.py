"""Train one model on many workers: data, backends, checkpoints, recovery and the control services."""
