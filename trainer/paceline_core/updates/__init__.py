"""The state machine that orders the parameter servers' updates, its replay and simulation, and bucket plans."""
