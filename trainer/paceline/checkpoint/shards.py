"""Write and read the files of a sharded model's checkpoint, which has format 2 or 4.

    shard-2.0.parameters.safetensors   worker 2's chunks of the first optimizer group's model, under the model's names
    shard-2.0.optimizer.safetensors    its chunks of the optimizer state, named `parameter index:key`
    shard-2.0.objects.safetensors      in format 4, its chunks of registered objects; only the first group has it
    shard-2.0.json                     the index: every tensor of the group, and the chunk of it that these files hold

torch.distributed.checkpoint works out which parts of the saved chunks make up a worker's own. The indexes are small, so
a worker reads only those tensor files that it needs, and with the same layout mostly its own.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import torch
from safetensors.torch import save_file

from paceline.checkpoint import saved_tensors, weights
from paceline.checkpoint.manifest import StoredFile
from paceline.checkpoint.part_report import OBJECTS_FILE, shard_name
from paceline.checkpoint.restore import Restored
from paceline.checkpoint.storage.location import CheckpointLocation
from paceline.model import sharded_weights
from paceline.model.sharded_weights import Placement
from paceline.telemetry import json_text
from paceline_core import finiteness
from paceline_core.errors import CheckpointDamaged

Kind = Literal["parameters", "optimizer", "objects"]


class Entry(msgspec.Struct, frozen=True):
    """A whole tensor, and the chunk of it in one worker's file. `sizes` is None if that holds none."""

    shape: tuple[int, ...]
    dtype: str
    is_dtensor: bool
    offsets: tuple[int, ...]
    sizes: tuple[int, ...] | None


class Index(msgspec.Struct, frozen=True, omit_defaults=True):
    """The contents of one worker's files for one optimizer group. `values` is the state that is not a tensor."""

    parameters: dict[str, Entry]
    optimizer: dict[str, Entry]
    values: dict[str, Any]
    objects: dict[str, Entry] = msgspec.field(default_factory=dict)


class Target(NamedTuple):
    """A worker's chunk of a tensor, to be filled from a checkpoint."""

    values: torch.Tensor
    offsets: tuple[int, ...]


@dataclass(frozen=True)
class Chunks:
    """The contents of one file: every tensor's entry, and the values and state dict names of this worker's chunks."""

    entries: dict[str, Entry]
    tensors: dict[str, torch.Tensor]
    names: Mapping[str, tuple[str, ...]]

    def metadata(self) -> dict[str, str]:
        """Return the file's metadata, which says where each chunk belongs."""
        placements = {
            key: Placement(self.entries[key].offsets, self.entries[key].shape, self.names.get(key, ()))
            for key in self.tensors
        }
        return sharded_weights.metadata(placements)

    def save(self, path: Path) -> None:
        """Write the safetensors file."""
        save_file(self.tensors, path, self.metadata())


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

    def write(self, where: CheckpointLocation, ordinal: int) -> list[StoredFile]:
        """Write the files. Raises ValueError for non-finite weights, or a storage error."""
        tensors = self.parameters.tensors
        if name := weights.first_not_finite(((key, tensors[key]) for key in self.trained if key in tensors), ()):
            raise ValueError(finiteness.of_weights(name))
        where.check_replaceable()
        prefix = shard_name(ordinal, self.pair)
        objects = self.objects.entries if self.objects else {}
        index = msgspec.json.encode(Index(self.parameters.entries, self.optimizer.entries, self.values, objects))
        files = [
            where.write(f"{prefix}.parameters.safetensors", self.parameters.save),
            where.write(f"{prefix}.optimizer.safetensors", self.optimizer.save),
            where.write(f"{prefix}.json", lambda path: path.write_bytes(index)),
        ]
        if self.objects is not None:
            files.append(where.write(prefix + OBJECTS_FILE, self.objects.save))
        if self.signature is not None:
            signature = json_text.dumps(self.signature)
            files.append(where.write(f"pair-{self.pair}.json", lambda path: path.write_text(signature)))
        return files


class ShardReader:
    """One worker's reader of one optimizer group. `index` is that of its own rank, if the checkpoint has that rank.

    The constructor and `fill` raise CheckpointDamaged.
    """

    def __init__(self, restored: Restored, pair: int, rank: int) -> None:
        self._restored = restored
        self._pair = pair
        count = restored.manifest.shards
        self._order = [(rank + distance) % count for distance in range(count)]
        self.index = self._index(self._order[0])

    @torch.no_grad()
    def fill(self, kind: Kind, targets: Mapping[str, Target]) -> None:
        """Load the chunks. Of a tensor that every worker saved for itself, this worker gets its own."""
        missing = {key: target.values.numel() for key, target in targets.items() if target.values.numel()}
        for ordinal in self._order:
            if not missing:
                return
            entries = getattr(self._index(ordinal), kind)
            reads = [read for key in missing if key in entries for read in _reads(key, entries[key], targets[key])]
            if not reads:
                continue
            name = f"{shard_name(ordinal, self._pair)}.{kind}.safetensors"
            with self._restored.local(name) as path:
                for read in reads:
                    key = read.dest_index.fqn
                    # Each mapping ends at once, so that what was read does not stay in this process's memory.
                    with saved_tensors.opened(self._restored, name, path) as file:
                        region = _region(read.storage_offsets, read.lengths)
                        targets[key].values[_region(read.dest_offsets, read.lengths)] = file.get_tensor(key)[region]
                    missing[key] -= math.prod(read.lengths)
            missing = {key: count for key, count in missing.items() if count}
        if missing:
            raise CheckpointDamaged(f"{self._restored.place}: parts of {next(iter(missing))} are missing")

    def _index(self, ordinal: int) -> Index:
        name = f"{shard_name(ordinal, self._pair)}.json"
        with self._restored.local(name) as path:
            try:
                return msgspec.json.decode(path.read_bytes(), type=Index)
            except (OSError, ValueError) as error:
                raise CheckpointDamaged(f"{self._restored.inside(name)}: {error}") from error


def _reads(key: str, entry: Entry, target: Target) -> Iterator[Any]:
    """Yield the ReadItem for the overlap of a saved chunk and a worker's own, if there is one."""
    from torch.distributed.checkpoint.metadata import ChunkStorageMetadata, TensorProperties, TensorStorageMetadata
    from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

    if entry.sizes is not None and all(entry.sizes):
        chunk = ChunkStorageMetadata(torch.Size(entry.offsets), torch.Size(entry.sizes))
        saved = TensorStorageMetadata(TensorProperties(target.values.dtype), torch.Size(entry.shape), [chunk])
        own = ChunkStorageMetadata(torch.Size(target.offsets), target.values.shape)
        yield from create_read_items_for_chunk_list(key, saved, [own])


def _region(offsets: torch.Size, lengths: torch.Size) -> tuple[slice, ...]:
    return tuple(slice(start, start + length) for start, length in zip(offsets, lengths, strict=True))
