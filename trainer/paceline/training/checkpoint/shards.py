"""Write and read the files of a sharded model's checkpoint, which has format 2, 4 or 5.

    shard-2.0.parameters.safetensors   worker 2's chunks of the first optimizer group's model, under the model's names
    shard-2.0.optimizer.safetensors    its chunks of the optimizer state, named `parameter index:key`
    shard-2.0.objects.safetensors      in format 4, its chunks of registered objects; only the first group has it
    shard-2.0.frozen-0.safetensors     in format 5, its chunks of frozen weights; see frozen_files.py
    shard-2.0.json                     the index: every tensor of the group, and the chunk of it that these files hold

The indexes are small, so a worker reads only those tensor files that it needs, and with the same layout only its own.

Each worker plans alone. The owner of a replicated chunk follows from the tensor's index, so no plan is exchanged.
"""

from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import msgspec
import torch

from paceline.base.files.content import Content
from paceline.training.checkpoint import frozen_files, saved_tensors, weights
from paceline.training.checkpoint.frozen_files import FrozenFile, FrozenPart
from paceline.training.checkpoint.manifest import StoredFile
from paceline.training.checkpoint.part_report import OBJECTS_FILE, shard_name
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.model import sharded_weights, tensor_files
from paceline.training.model.sharded_weights import ChunkPlacement
from paceline_core.errors import CheckpointDamaged
from paceline_core.reporting import finiteness

Kind = Literal["parameters", "optimizer", "objects"]


class ShardEntry(msgspec.Struct, frozen=True):
    """The description of a whole tensor, and of its chunk in one worker's file.

    `sizes` is None if the file has no chunk.
    """

    shape: tuple[int, ...]
    dtype: str
    is_dtensor: bool
    offsets: tuple[int, ...]
    sizes: tuple[int, ...] | None


class ShardIndex(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of one worker's files for one optimizer group. `values` is the state that is not a tensor."""

    parameters: dict[str, ShardEntry]
    optimizer: dict[str, ShardEntry]
    values: dict[str, Any]
    objects: dict[str, ShardEntry] = msgspec.field(default_factory=dict)
    frozen: dict[str, str] = msgspec.field(default_factory=dict)  # The file of each frozen parameter.


class ChunkTarget(NamedTuple):
    """A worker's chunk of a tensor, to be filled from a checkpoint."""

    values: torch.Tensor
    offsets: tuple[int, ...]


@dataclass(frozen=True)
class Chunks:
    """The contents of one file: every tensor's entry, and the values and state dict names of this worker's chunks."""

    entries: dict[str, ShardEntry]
    tensors: dict[str, torch.Tensor]
    names: Mapping[str, tuple[str, ...]]

    def metadata(self) -> dict[str, str]:
        """Return the file's metadata, which says where each chunk belongs."""
        placements = {
            key: ChunkPlacement(self.entries[key].offsets, self.entries[key].shape, self.names.get(key, ()))
            for key in self.tensors
        }
        return sharded_weights.metadata(placements)

    def content(self) -> Content:
        """Return the safetensors file."""
        return tensor_files.content(self.tensors, self.metadata())

    def frozen_files(self, prefix: str, keys: Iterable[str]) -> list[FrozenFile]:
        """Divide this worker's chunks of these tensors into files."""
        files = frozen_files.divide(prefix, {key: self.tensors[key] for key in keys if key in self.tensors})
        return [replace(file, metadata=replace(self, tensors=dict(file.tensors)).metadata()) for file in files]


@dataclass
class ShardPart:
    """A copy of one worker's chunks of one optimizer group, for a PartWriter."""

    step: int
    pair: int
    pairs: int
    version: int
    parameters: Chunks
    optimizer: Chunks
    values: dict[str, Any]
    trained: tuple[str, ...]  # The keys of the parameters that must be finite.
    signature: Mapping[str, Any] | None  # Only the first worker has it.
    objects: Chunks | None = None
    frozen: Sequence[FrozenPart] = ()
    started: Sequence[Future[StoredFile]] = ()

    def contents(self, ordinal: int) -> dict[str, Content]:
        """Return the files of the chunks that are not frozen, and the index."""
        tensors = self.parameters.tensors
        if name := weights.first_not_finite(((key, tensors[key]) for key in self.trained if key in tensors), ()):
            raise ValueError(finiteness.of_weights(name))
        prefix = shard_name(ordinal, self.pair)
        objects = self.objects.entries if self.objects else {}
        frozen = {key: file.name for file in self.frozen for key in file.tensors}
        index = ShardIndex(self.parameters.entries, self.optimizer.entries, self.values, objects, frozen)
        return {
            f"{prefix}.parameters.safetensors": self.parameters.content(),
            f"{prefix}.optimizer.safetensors": self.optimizer.content(),
            f"{prefix}.json": Content.of(msgspec.json.encode(index)),
            **({prefix + OBJECTS_FILE: self.objects.content()} if self.objects else {}),
        }


class ShardReader:
    """One worker's reader of the tensors of one optimizer group in a sharded checkpoint.

    `index` lists the contents of the shard that is read first: the one that this rank saved, if the checkpoint has this
    rank. The constructor and `fill` raise CheckpointDamaged.
    """

    def __init__(self, restored: Restored, pair: int, rank: int, progress: ProgressReporter) -> None:
        self._progress = progress
        self._restored = restored
        self._pair = pair
        count = restored.manifest.shards
        self._order = [(rank + distance) % count for distance in range(count)]
        self.index = self._index(self._order[0])

    @torch.no_grad()
    def fill(self, kind: Kind, targets: Mapping[str, ChunkTarget]) -> None:
        """Copy the saved values into `targets`, from whichever shards hold them.

        If every worker saved a separate copy of a tensor, this worker gets the copy that its rank saved.
        """
        missing = {key: target.values.numel() for key, target in targets.items() if target.values.numel()}
        for ordinal in self._order:
            if not missing:
                return
            index = self.index if ordinal == self._order[0] else self._index(ordinal)
            entries: dict[str, ShardEntry] = getattr(index, kind)
            overlaps = {key: _overlap(entries[key], targets[key]) for key in missing if key in entries}
            wanted = {key: regions for key, regions in overlaps.items() if regions is not None}
            usual = f"{shard_name(ordinal, self._pair)}.{kind}.safetensors"
            for name in sorted({index.frozen.get(key, usual) if kind == "parameters" else usual for key in wanted}):
                with saved_tensors.opened(self._restored, name, self._progress) as file:
                    for info in (info for info in file if info.name in wanted):
                        saved, own = wanted[info.name]
                        target = targets[info.name].values[own]
                        if (tuple(target.shape), str(target.dtype)) == (info.shape, f"torch.{info.dtype}"):
                            file.fill(target)
                        else:
                            target.copy_(_as(file.load(info), target.dtype)[saved])
                        missing[info.name] -= target.numel()
            missing = {key: count for key, count in missing.items() if count}
        if missing:
            raise CheckpointDamaged(f"{self._restored.place}: parts of {next(iter(missing))} are missing")

    def _index(self, ordinal: int) -> ShardIndex:
        with self._restored.open(f"{shard_name(ordinal, self._pair)}.json") as file:
            return msgspec.json.decode(file.read(file.nbytes), type=ShardIndex)


def _overlap(entry: ShardEntry, target: ChunkTarget) -> tuple[tuple[slice, ...], tuple[slice, ...]] | None:
    """Return the overlap of a saved chunk and a worker's chunk, as an index into each, or None if there is none."""
    if entry.sizes is None:
        return None
    saved = []
    own = []
    for offset, size, first, length in zip(
        entry.offsets, entry.sizes, target.offsets, target.values.shape, strict=True
    ):
        start = max(offset, first)
        stop = min(offset + size, first + length)
        if start >= stop:
            return None
        saved.append(slice(start - offset, stop - offset))
        own.append(slice(start - first, stop - first))
    return tuple(saved), tuple(own)


def _as(stored: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Convert a stored tensor back to `dtype`, by viewing pairs of float64 as complex128. This reverses `storable`."""
    return torch.view_as_complex(stored) if dtype is torch.complex128 else stored
