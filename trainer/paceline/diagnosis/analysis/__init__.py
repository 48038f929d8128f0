"""Combine the workers' reports into statistics, and identify stragglers."""
