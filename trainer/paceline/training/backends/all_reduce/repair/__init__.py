"""Rebuild a broken ring, admit replacements, and take over from a lost coordinator."""
