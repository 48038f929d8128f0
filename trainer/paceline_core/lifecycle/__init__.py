"""The rules for starting and restarting processes, which the operator and `paceline run` share."""
