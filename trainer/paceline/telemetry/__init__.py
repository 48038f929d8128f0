"""Measure a training and export the results. Nothing here decides what happens to it."""
