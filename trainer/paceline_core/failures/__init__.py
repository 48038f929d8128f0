"""Explain a crash or a hang from the last known state of each process. `explanation.explain` is the entry point."""
