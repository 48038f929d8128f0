"""Show runs to people: the live page, the report, the comparison and the sources that they read.

Reports are static HTML and SVG, because mail and CI viewers block scripts. The steps that they read are logged as CSV,
because Parquet would add a large dependency.
"""
