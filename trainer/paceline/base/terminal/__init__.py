"""Terminal output that the runner and the commands share."""
