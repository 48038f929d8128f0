"""Follow a rank's position within an epoch, and return to it exactly after a restart.

A framework counts the batches, but that is not enough: the order and the contents of the batches may come from random
number generators, which the training also draws from. So the generators' states are noted when the epoch's iterator is
created, at its first batch, and before the latest few, which a loader may have fetched ahead. A replay reads the
batches again from those states, and compares the last one with the batch that was trained on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import torch

from paceline.base._torch import tensors
from paceline.keep_progress import generators
from paceline.keep_progress.fingerprints import MAX_DEPTH, digest

CREATION = -1  # The key of the states at the iterator's creation. The others are the numbers of batches.
RECENT = 3
OTHER_BATCH = (
    "reading the data again gave another batch at the saved position, so the data has changed, or it has random state "
    "that Paceline cannot see"
)


class DataPosition:
    """The position in the current epoch. An adapter reports the creation of each iterator, and each fetch."""

    def __init__(self) -> None:
        self.generators: list[Any] = []
        self.batches = 0
        self._states: dict[int, list[Any]] = {}
        self._batch: list[torch.Tensor] = []
        self._versions: list[int] = []
        self._replayed: Mapping[int, list[Any]] = {}

    def begin_epoch(self, loaders: Sequence[object], replayed: Mapping[str, Any] | None = None) -> None:
        """Call this just before the iterator is created. The epoch may be a replay of a `state_dict`."""
        self.generators = generators.of_data(loaders)
        self.batches = 0
        self._states = {}
        self._batch = []
        self._versions = []
        self._replayed = replayed["states"] if replayed else {}
        self._note(CREATION)

    def fetch(self, next_batch: Callable[[], Any]) -> Any:
        """Return the result of a function that fetches the next batch."""
        if self.batches > RECENT:
            self._states.pop(self.batches - RECENT, None)
        self._note(self.batches if 0 in self._states else 0)
        batch = next_batch()
        self.batches += 1
        self._batch = list(_tensors_in(batch, MAX_DEPTH))
        self._versions = tensors.versions(self._batch)
        return batch

    def following(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of an iterator, through `fetch`."""
        with suppress(StopIteration):
            while True:
                yield self.fetch(iterator.__next__)

    def state_dict(self) -> dict[str, Any]:
        """Return the position, as a plain value. The batch has no digest if the script has changed it in place."""
        is_unchanged = tensors.versions(self._batch) == self._versions
        return {"batches": self.batches, "states": self._states, "batch": digest(self._batch) if is_unchanged else None}

    def end_replay(self, saved: Mapping[str, Any]) -> None:
        """Raise ValueError unless the replay has arrived at the saved batch."""
        self._replayed = {}
        if self.batches != saved["batches"] or saved["batch"] not in (None, digest(self._batch)):
            raise ValueError(OTHER_BATCH)

    def skip_replay(self, saved: Mapping[str, Any]) -> None:
        """Continue at a saved position to which the loader has returned by itself."""
        self._replayed = {}
        self.batches = saved["batches"]

    def _note(self, key: int) -> None:
        if key in self._replayed:
            generators.set_states(self.generators, self._replayed[key])
        self._states[key] = generators.states_of(self.generators)


def _tensors_in(value: Any, depth: int) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif depth and isinstance(value, (Mapping, list, tuple)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(each, depth - 1)
