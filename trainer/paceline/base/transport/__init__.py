"""Frames, channels and TLS between the processes of a training."""
