"""Combine the workers' reports into statistics and findings, outside the script's process."""
