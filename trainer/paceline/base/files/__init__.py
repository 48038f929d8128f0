"""Read untrusted files within limits, and write a run's files so that only their owner can access them."""
