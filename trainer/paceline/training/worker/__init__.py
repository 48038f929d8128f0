"""The lifecycle of a worker process: joining, termination signals and exit."""
