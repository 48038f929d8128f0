"""The local runner of `paceline run`. It starts in `run.py`."""
