"""Numbers in few letters: how a status names workers."""

from collections.abc import Iterable

MOST = 1_000_000  # that are read


def ranges(of: Iterable[int]) -> str:
    """Numbers in few letters: 0-3,7."""
    runs: list[list[int]] = []
    for number in sorted(of):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(str(a) if a == b else f"{a}-{b}" for a, b in runs)


def numbers(written: str, most: int = MOST) -> frozenset[int]:
    """The numbers of which `ranges` wrote. Raises ValueError for what it cannot have written, or for too many."""
    ends = [(int(a), int(b or a)) for a, _, b in (run.partition("-") for run in written.split(",") if run)]
    if any(last < first for first, last in ends) or sum(last - first + 1 for first, last in ends) > most:
        raise ValueError(f"no ranges of at most {most} numbers")
    return frozenset(n for first, last in ends for n in range(first, last + 1))
