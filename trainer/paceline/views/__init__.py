"""Views of a training: the worker table, `paceline top`, `paceline trace` and `paceline report`."""
