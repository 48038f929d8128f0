"""The record of a training in a cluster: its format in storage, writing one pod's part of it, and reading it."""
