"""Measure what `runPolicy.keepProgress` adds to a step, for a DDP command with a SIGTERM handler.

The two jobs take turns, as in the benchmark `observing`. Trainer and Lightning count their steps in the same way.
"""

import statistics
from collections.abc import Iterator
from pathlib import Path

from benchmarks import observing

WITH_HANDLER = f"{observing.WRAPPERS['DDP']}\nimport signal; signal.signal(signal.SIGTERM, lambda *_: None)"


def keeping(_: Path, command: list[str]) -> list[str]:
    """Add the option to a command line of `paceline run`."""
    end = command.index("--")
    return [*command[:end], "--keep-progress", *command[end:]]


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| step without it | cost in the step | 95% interval | background, of one CPU for each rank |"
    yield "|---|---|---|---|"
    plain, kept = observing.compare(WITH_HANDLER, ("command", "command keeping"), {"command keeping": keeping}).values()
    cost, low, high = observing.relative_cost(plain.seconds, kept.seconds)
    yield (
        f"| {1e3 * statistics.median(plain.seconds):.0f} ms | {cost:+.2%} | {low:+.2%} to {high:+.2%} "
        f"| {kept.background - plain.background:+.2%} |"
    )
