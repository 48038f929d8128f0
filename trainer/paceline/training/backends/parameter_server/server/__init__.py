"""The server's side: order the pushes and update one shard."""
