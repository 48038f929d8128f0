"""Training of a model that FSDP2 or tensor parallelism has sharded. torch reduces the gradients."""
