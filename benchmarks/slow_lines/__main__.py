"""Run single parts or cases of the benchmark."""

import sys

from benchmarks.slow_lines import rows
from benchmarks.slow_lines.cases import CASES

known = ["paceline", "traceml", *(case.name for case in CASES)]
names = sys.argv[1:] or known
if unknown := [name for name in names if name not in known]:
    sys.exit(f"unknown name {unknown[0]!r}; choose from: {', '.join(known)}")
for row in rows(names):
    print(row, flush=True)
