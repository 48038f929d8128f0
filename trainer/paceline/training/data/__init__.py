"""Shard data between workers, and track each worker's data position."""
