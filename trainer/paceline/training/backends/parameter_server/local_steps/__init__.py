"""Local steps: workers train alone for a round, and the parameter servers merge their changes."""
