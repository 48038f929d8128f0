"""`make bench`: every measurement, printed as it comes and written to benchmarks/RESULTS.md."""

import os
import platform
import sys
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from benchmarks import (
    attacks,
    attribution,
    chaos,
    cost,
    goodput,
    hostile_input,
    local_faults,
    local_steps,
    memory,
    operator_recovery,
    operator_repair,
    operator_speed,
    recovery,
    replication,
    saving,
    scale,
    steps,
    stragglers,
    strategies,
    watching,
)

RESULTS = Path(__file__).with_name("RESULTS.md")
PARTS = {
    "memory": memory,
    "steps": steps,
    "stragglers": stragglers,
    "strategies": strategies,
    "local steps": local_steps,
    "local faults": local_faults,
    "goodput": goodput,
    "cost": cost,
    "attribution": attribution,
    "watching": watching,
    "scale": scale,
    "attacks": attacks,
    "hostile input": hostile_input,
    "saving": saving,
    "replication": replication,
    "chaos": chaos,
    "recovery": recovery,
    "operator": operator_speed,
    "operator repair": operator_repair,
    "operator recovery": operator_recovery,
}


def main() -> None:
    """Run the parts that are named, or all; what is written of others stays."""
    machine = f"{os.cpu_count()} CPUs, Python {platform.python_version()}, torch {version('torch')}"
    for name in sys.argv[1:] or PARTS:
        part = PARTS[name]
        repeats = f" Medians of {part.REPEATS}." if hasattr(part, "REPEATS") else ""
        text = f"{part.__doc__}{repeats}\n\n{datetime.now(UTC):%Y-%m-%d}, {machine}.\n\n"
        print(f"\n{name}: {part.__doc__}")
        for row in part.rows():
            print(row, flush=True)
            text += row + "\n"
        RESULTS.write_text(with_section(RESULTS.read_text(), name, text))


def with_section(page: str, name: str, text: str) -> str:
    """The page with this as its section of that name, in its place or at the end."""
    before, found, after = page.partition(f"\n## {name}\n")
    _, following, rest = after.partition("\n## ")
    return f"{before if found else page}\n## {name}\n\n{text}{following}{rest}"


if __name__ == "__main__":
    main()
