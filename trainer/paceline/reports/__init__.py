"""Show runs to people: the live page, the report, the comparison and the sources that they read."""
