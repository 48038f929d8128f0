"""Run all cases of the benchmark, or single ones."""

import argparse
from pathlib import Path

from benchmarks.failures import rows
from benchmarks.failures.cases import CASES

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("names", nargs="*", metavar="NAME")
parser.add_argument("--keep", type=Path, metavar="DIR", help="keep each case's run and outputs in this new folder")
options = parser.parse_args()
known = [case.name for case in CASES]
if unknown := [name for name in options.names if name not in known]:
    parser.error(f"unknown name {unknown[0]!r}; choose from: {', '.join(known)}")
if options.keep and options.keep.exists():
    parser.error(f"{options.keep} exists; name a new folder")
for row in rows(options.names, options.keep):
    print(row, flush=True)
