"""Replication of each shard to the next server, and the rescue by the surviving servers when one is lost."""
