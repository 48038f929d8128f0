"""A training's Kubernetes objects, with their names and labels."""
