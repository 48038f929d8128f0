"""Measure the phases of a worker's steps."""
