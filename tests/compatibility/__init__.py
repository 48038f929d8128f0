"""Ordinary scripts in every mode: the table behind docs/compatibility.md."""
