"""Replicate each shard on the next server, and save it if its server is lost."""
