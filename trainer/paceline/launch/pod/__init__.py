"""The supervisor, which is the first process of a pod. It starts in `supervisor.py`."""
