"""Measure a job and explain its behaviour, whichever launcher started it. Nothing here controls a training."""
