"""The terminal output of `paceline run`."""
