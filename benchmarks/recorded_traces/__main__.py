"""Print one table for each kind of recording: python -m benchmarks.recorded_traces FOLDER."""

import argparse
from pathlib import Path

from benchmarks.recorded_traces import hangs, idle_devices, stragglers

# Each part has `rows(folder)`, and `SOURCES`, which maps its GitHub repositories to their commits.
PARTS = (stragglers, idle_devices, hangs)


def main() -> None:
    """Check that the folder holds the recordings, and print the tables."""
    sources = {name: commit for part in PARTS for name, commit in part.SOURCES.items()}
    listed = ", ".join(f"{name} at {commit}" for name, commit in sources.items())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help=f"holds clones of these GitHub repositories: {listed}")
    folder = parser.parse_args().folder
    for name, commit in sources.items():
        if not (clone := folder / Path(name).name).is_dir():
            parser.error(f"{clone} is missing; clone github.com/{name} there, and check out {commit}")
    for part in PARTS:
        print(f"\n{part.__doc__}")
        for row in part.rows(folder):
            print(row, flush=True)


if __name__ == "__main__":
    main()
