"""Describe, check and save models and optimizers, for workers and servers alike."""
