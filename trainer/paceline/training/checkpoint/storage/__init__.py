"""Checkpoint storage locations: folders and object stores."""
