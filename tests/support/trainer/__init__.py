"""Helpers that several tests of the trainer share."""
