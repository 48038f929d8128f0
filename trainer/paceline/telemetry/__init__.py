"""Metrics, traces, status pages and failure files."""
