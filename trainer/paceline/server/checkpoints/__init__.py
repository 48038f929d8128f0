"""The server side of checkpoints: saving a server's state and resuming from it."""
