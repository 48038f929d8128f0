"""Render runs as HTML: the live page, the report and the comparison."""
