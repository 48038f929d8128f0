"""Combine the workers' reports into the training's status, and identify stragglers."""
