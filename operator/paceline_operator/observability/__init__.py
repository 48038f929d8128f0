"""Metrics, events and health endpoints for the operator and its trainings."""
