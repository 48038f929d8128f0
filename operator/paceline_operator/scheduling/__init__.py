"""Queues and gang schedulers: when a training may run, and which labels and fields its pods need for them."""
