"""The worker's side of the key-value store: rendezvous, `all_gather` and `mean`."""
