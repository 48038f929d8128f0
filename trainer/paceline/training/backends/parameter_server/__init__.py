"""Parameter servers: workers push gradients, and servers apply them to shards of the model."""
