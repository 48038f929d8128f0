"""The story of a training: its attempts and incidents, and the time that each incident has cost. Pure."""
