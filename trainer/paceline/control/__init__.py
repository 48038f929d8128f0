"""The control plane on shard 0 or the coordinator: membership, reports and the key-value store."""
