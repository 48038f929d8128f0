"""Measure Paceline on a GPU, in four parts of at most 8 minutes. Without a GPU, the models are tiny."""

from collections.abc import Iterator

from benchmarks.gpu import overhead, saving, speed, truth


def rows() -> Iterator[str]:
    """Yield the tables of all parts."""
    for part in (overhead, truth, speed, saving):
        yield f"\n{part.__doc__}"
        yield from part.rows()
