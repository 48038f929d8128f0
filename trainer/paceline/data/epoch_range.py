"""The sequence that paceline.epochs returns."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any


class EpochRange(Sequence[int]):
    """A `range` of epochs that calls `on_end` when a loop over it completes, but not when the loop is left early."""

    def __init__(self, epochs: range, on_end: Callable[[], None]) -> None:
        self._epochs = epochs
        self._on_end = on_end
        self.start = epochs.start
        self.stop = epochs.stop
        self.step = epochs.step

    def __iter__(self) -> Iterator[int]:
        yield from self._epochs
        self._on_end()

    def __len__(self) -> int:
        return len(self._epochs)

    def __getitem__(self, index: Any) -> Any:
        return self._epochs[index]

    def __contains__(self, value: object) -> bool:
        return value in self._epochs

    def __eq__(self, other: object) -> bool:
        return self._epochs == (other._epochs if isinstance(other, EpochRange) else other)

    def __hash__(self) -> int:
        return hash(self._epochs)

    def __repr__(self) -> str:
        return repr(self._epochs)
