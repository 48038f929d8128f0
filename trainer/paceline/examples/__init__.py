"""Ordinary PyTorch scripts that train on real data that needs no download. Each also runs alone with `python -m`."""
