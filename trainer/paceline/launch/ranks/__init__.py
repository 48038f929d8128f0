"""Follow the logs of a pod's ranks from outside their processes, under either launcher."""
