"""The worker's side: push gradients and pull parameters."""
