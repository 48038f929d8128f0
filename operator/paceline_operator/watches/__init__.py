"""What is known without asking: the watches, the cache that they fill, and whether they live."""
