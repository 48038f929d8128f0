"""Measure a job and explain it, whoever has started it. Nothing here decides what happens to a training."""
