"""Load a whole model's slices from a checkpoint directly into their tensors, however many processes wrote them."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from paceline.training.checkpoint.frozen_files import FrozenFile
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.model import optimizer_state, tensor_files
from paceline.training.model.signature import Signature, TensorInfo
from paceline.training.model.tensor_bytes import memory
from paceline.training.model.tensor_files import TensorReader

Fill = Callable[[torch.Tensor], None]  # Gives a tensor the values of a stored one.
Slices = Mapping[int, torch.Tensor]  # Flat parts of one tensor, by their first element.


class Listing(NamedTuple):
    """The slices in one writer's files, and the JSON of the optimizer's values that are not tensors."""

    slices: list[TensorInfo]
    numbers: str


@dataclass(eq=False, repr=False)
class SliceLoader:
    """The loader of one optimizer group. Its methods raise CheckpointDamaged, and the tensors are then unusable.

    `held` has this process's slices of each parameter, and `untrained` its other tensors. `states` receives the
    optimizer state of each held slice, by parameter and start.
    """

    restored: Restored
    pair: int
    held: Mapping[int, Slices]
    untrained: Mapping[str, torch.Tensor]
    progress: ProgressReporter

    def __post_init__(self) -> None:
        self._lengths: dict[tuple[int, int], int] = {}  # Of the stored slices so far, by parameter and start.
        self._missing = {index: sum(map(len, slices.values())) for index, slices in self.held.items()}
        self.states: dict[tuple[int, int], dict[str, Any]] = {}

    @property
    def is_complete(self) -> bool:
        """Return True if all held slices are filled."""
        return not any(self._missing.values())

    def check_complete(self, signature: Signature) -> None:
        """Raise CheckpointDamaged unless all held slices are filled."""
        for index, count in self._missing.items():
            if count:
                name = signature.parameters[index].name
                raise self.restored.skipped(f"{self.restored.place}: parts of {name} are missing")

    def read(self, writer: int) -> Listing:
        """Load what this process holds of one writer's files."""
        slices = self._read_parameters(self.restored.files(self.pair, "parameters")[writer])
        numbers = "{}"
        if slices:
            with opened(self.restored, self.restored.files(self.pair, "optimizer")[writer], self.progress) as file:
                for info in file:
                    if info.name == optimizer_state.NUMBERS:
                        numbers = bytes(memory(file.load(info))).decode()
                        self._place_numbers(numbers)
                    else:
                        self._place(info, file.fill)
                        slices.append(info)
        return Listing(slices, numbers)

    def read_frozen(self, loaded: Sequence[FrozenFile]) -> None:
        """Load the files of frozen weights, except for those whose values are already `loaded`."""
        for key, tensor in (item for file in loaded for item in file.tensors.items()):
            if position := _position(key):
                self._count(*position, tensor.numel())
        for name in sorted({*self.restored.frozen_files(self.pair)} - {file.name for file in loaded}):
            self._read_parameters(name)

    def targets(self, listing: Listing) -> list[torch.Tensor]:
        """Return the memory of the slices that any worker has read, to broadcast it. All must hold whole parameters."""
        targets: list[torch.Tensor] = []
        for info in listing.slices:
            self._place(info, targets.append)
        self._place_numbers(listing.numbers)
        return targets

    def _read_parameters(self, name: str) -> list[TensorInfo]:
        """Load a parameters file, and return its slices. If it has nothing for this process, only its start is read."""
        with opened(self.restored, name, self.progress, may_skip=True) as file:
            if not any(map(self._is_wanted, file.infos)):
                return []
            for info in file:
                if _position(info.name):
                    self._place(info, file.fill)
                elif info.name in self.untrained:
                    file.fill(self.untrained[info.name])
            return [info for info in file.infos if _position(info.name)]

    def _is_wanted(self, info: TensorInfo) -> bool:
        position = _position(info.name)
        return bool(self._overlapping(*position, info.numel)) if position else info.name in self.untrained

    def _overlapping(self, index: int, start: int, length: int) -> Slices:
        slices = self.held.get(index, {})
        return {first: each for first, each in slices.items() if first < start + length and start < first + len(each)}

    def _count(self, index: int, start: int, length: int) -> None:
        if (index, start) not in self._lengths:
            self._lengths[index, start] = length
            for first, each in self._overlapping(index, start, length).items():
                self._missing[index] -= min(first + len(each), start + length) - max(first, start)

    def _place(self, info: TensorInfo, fill: Fill) -> None:
        """Load a slice of a parameter, which is named `index:start`, or of its state, `index:start:key`."""
        index, start, key = _split(info.name)
        if key is None:
            self._count(index, start, info.numel)
            _scatter(info, start, self._overlapping(index, start, info.numel), fill)
            return
        length = self._lengths[index, start]
        is_per_element = info.shape == (length,)
        values = {}
        for first, each in self._overlapping(index, start, length).items():
            state = self.states.setdefault((index, first), {})
            if key not in state:
                dtype = getattr(torch, info.dtype)
                state[key] = torch.empty_like(each, dtype=dtype) if is_per_element else tensor_files.empty(info)
            values[first] = state[key]
        if is_per_element:
            _scatter(info, start, values, fill)
        elif values:
            own, *others = values.values()
            fill(own)
            for other in others:  # Each slice needs its own step count.
                other.copy_(own)

    def _place_numbers(self, text: str) -> None:
        for name, value in json.loads(text).items():
            index, start, key = _split(name)
            for first in self._overlapping(index, start, self._lengths[index, start]):
                self.states.setdefault((index, first), {})[str(key)] = value


@contextmanager
def opened(restored: Restored, name: str, progress: ProgressReporter, may_skip: bool = False) -> Iterator[TensorReader]:
    """Read a checkpoint's safetensors file once, as `Restored.open` does."""
    with restored.open(name, progress.advance, may_skip) as source:
        yield TensorReader(source)


def _scatter(info: TensorInfo, start: int, slices: Slices, fill: Fill) -> None:
    """Load a stored slice into those that it overlaps. It takes extra memory only if none of them contains it."""
    stop = start + info.numel
    stored = None
    for first, each in slices.items():
        target = each[max(0, start - first) : stop - first]
        if len(target) == info.numel:
            fill(target)
            continue
        if stored is None:
            fill(stored := tensor_files.empty(info).view(-1))
        target.copy_(stored[max(0, first - start) :][: len(target)])


def _split(name: str) -> tuple[int, int, str | None]:
    index, start, *key = name.split(":", 2)
    return int(index), int(start), key[0] if key else None


def _position(name: str) -> tuple[int, int] | None:
    """Return the parameter and the start of a slice, or None for an untrained tensor."""
    index, _, start = name.partition(":")
    return (int(index), int(start)) if index.isdecimal() and start.isdecimal() else None
