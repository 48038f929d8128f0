"""Worker membership and shared state: connections, joins, leaves, losses and the key-value store."""
