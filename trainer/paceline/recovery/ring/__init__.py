"""Rebuild a ring in place after a worker is lost."""
