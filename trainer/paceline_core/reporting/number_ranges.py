"""Compact ranges of numbers, such as `0-3,7`, which a status uses to list workers."""

from collections.abc import Collection, Iterable

MOST = 1_000_000  # The most numbers that are parsed.

NAMES_LENGTH = 60


def ranges(values: Iterable[int]) -> str:
    """Format numbers as ranges, such as `0-3,7`."""
    runs: list[list[int]] = []
    for number in sorted(values):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in runs)


def numbers(written: str, most: int = MOST) -> frozenset[int]:
    """Parse the output of `ranges`. Raises ValueError if it is malformed or has more than `most` numbers."""
    ends = [(int(a), int(b or a)) for a, _, b in (run.partition("-") for run in written.split(",") if run)]
    if any(last < first for first, last in ends) or sum(last - first + 1 for first, last in ends) > most:
        raise ValueError(f"expected ranges of at most {most} numbers")
    return frozenset(n for first, last in ends for n in range(first, last + 1))


def worker_names(workers: Collection[int]) -> str:
    """Name workers in a bounded text, such as `worker-1` or `workers 0,2-7`."""
    listed = ranges(workers)
    if len(listed) > NAMES_LENGTH:
        listed = f"{listed[:NAMES_LENGTH].rpartition(',')[0]},... ({len(workers)} in all)"
    return f"worker-{listed}" if len(workers) == 1 else f"workers {listed}"
