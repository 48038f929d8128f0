"""Resume a worker from a snapshot, replace a lost worker, and take over from a lost coordinator."""
