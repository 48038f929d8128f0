"""Measure the phases of a worker's steps and report them."""
