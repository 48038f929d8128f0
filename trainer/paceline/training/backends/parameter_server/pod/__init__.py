"""The workers of one pod as a single client of the parameter servers."""
