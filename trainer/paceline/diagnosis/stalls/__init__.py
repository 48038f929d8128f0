"""Find the worker that has stopped making progress, and show its Python stacks."""
