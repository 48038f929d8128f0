"""Diagnose a job that another launcher starts: its ranks write logs, which a separate process analyzes."""
