"""Run benchmarks and write their tables to build/benchmarks/. The current figures belong in docs/benchmarks.md."""

import os
import platform
import re
import sys
from datetime import UTC, datetime
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from types import ModuleType

RESULTS = Path(__file__).parents[1] / "build/benchmarks"
PARTS = (
    "step time",
    "slow link",
    "memory",
    "memory growth",
    "failures",
    "table rows",
    "table training",
    "large table",
    "encoded loss",
    "start-up",
    "steps",
    "stragglers",
    "strategies",
    "estimates",
    "local steps",
    "local faults",
    "goodput",
    "transport cost",
    "cost",
    "observing",
    "keep progress",
    "resume checks",
    "diagnosis",
    "observed jobs",
    "slow lines",
    "analysis",
    "cures",
    "watching",
    "scale",
    "many workers",
    "attacks",
    "hostile input",
    "saving",
    "checkpoint sizes",
    "sharded",
    "record",
    "listing",
    "download",
    "working directory",
    "replication",
    "chaos",
    "recovery",
    "operator",
    "operator repair",
    "operator recovery",
)
# These run only if they are named, because they need a cluster or are meant for a GPU.
ON_REQUEST = (
    "restart in place",
    "injection",
    "incidents",
    "incidents with rare saves",
    "gpu",
    "gpu overhead",
    "gpu truth",
    "gpu speed",
    "gpu saving",
)


def module_of(name: str) -> ModuleType:
    """Import one benchmark, so that the packages which only the others need may be missing."""
    dotted = name.replace("gpu ", "gpu.").replace("incidents with ", "incidents.")
    path = "operator_speed" if name == "operator" else re.sub("[ -]", "_", dotted)
    return import_module(f"benchmarks.{path}")


def main() -> None:
    """Run the named benchmarks, or all that need neither a cluster nor a GPU."""
    names = sys.argv[1:] or list(PARTS)
    parts = PARTS + ON_REQUEST
    if unknown := [name for name in names if name not in parts]:
        sys.exit(f"unknown benchmark {unknown[0]!r}; choose from: {', '.join(parts)}")
    machine = f"{os.cpu_count()} CPUs, Python {platform.python_version()}, torch {version('torch')}"
    RESULTS.mkdir(parents=True, exist_ok=True)
    for name in names:
        part = module_of(name)
        repeats = f" Medians of {part.REPEATS}." if hasattr(part, "REPEATS") else ""
        text = f"# {name}\n\n{part.__doc__}{repeats}\n\n{datetime.now(UTC):%Y-%m-%d}, {machine}.\n\n"
        print(f"\n{name}: {part.__doc__}")
        for row in part.rows():
            print(row, flush=True)
            text += row + "\n"
        (RESULTS / f"{name.replace(' ', '-')}.md").write_text(text)


if __name__ == "__main__":
    main()
