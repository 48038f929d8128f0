"""`paceline doctor`: check a machine's or a cluster's devices and network with short, real trainings."""
