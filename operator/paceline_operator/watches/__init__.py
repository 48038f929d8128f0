"""The watches, the cache that they fill, and their health checks."""
