"""The sequence that paceline.epochs returns."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any


class EpochRange(Sequence[int]):
    """A `range` of epochs whose iterator comes from `iterate`, which follows the script's loop."""

    def __init__(self, epochs: range, iterate: Callable[[], Iterator[int]]) -> None:
        self._epochs = epochs
        self._iterate = iterate
        self.start = epochs.start
        self.stop = epochs.stop
        self.step = epochs.step

    def __iter__(self) -> Iterator[int]:
        return self._iterate()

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
