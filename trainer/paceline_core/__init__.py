"""The specification, rules and plans of a training. This package is pure: no tensors, sockets or clock."""
