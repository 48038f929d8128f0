"""Sources of data about a training: run folders, local processes and a cluster."""
