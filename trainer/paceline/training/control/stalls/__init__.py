"""Watch a training for a worker that has stopped making progress, and end the stall."""
