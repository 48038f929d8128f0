"""Observation only: step statistics, straggler verdicts, comparisons between workers and the step log."""
