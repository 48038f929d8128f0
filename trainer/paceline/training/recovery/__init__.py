"""Resume a worker from a snapshot, and replay the steps that it had already made."""
