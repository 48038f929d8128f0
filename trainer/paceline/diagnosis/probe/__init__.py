"""Measure the steps of a training inside the script's process. It starts in `probe.py`."""
