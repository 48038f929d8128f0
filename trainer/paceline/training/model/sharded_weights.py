"""Join the shards of a sharded model into one safetensors file, a tensor at a time and without torch.

Each worker's file holds at most one chunk of each tensor. Its metadata says where the chunk belongs, under the key and
in the form that torch.distributed.checkpoint's HuggingFaceStorageReader reads.
"""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy

from paceline.training.model import safetensors_files
from paceline.training.model.safetensors_files import StoredTensor
from paceline.training.model.signature import ITEM_BYTES, TensorInfo

PLACEMENTS = "DCP_SHARDING_INFO"
WORKERS = "workers"  # In the metadata of final weights: the number of files.


class ChunkPlacement(msgspec.Struct, frozen=True):
    """The position of a chunk in its whole tensor, and that tensor's names in the model's state dict."""

    saved_offsets: tuple[int, ...]
    shape: tuple[int, ...]
    names: tuple[str, ...] = ()


def metadata(placements: Mapping[str, ChunkPlacement]) -> dict[str, str]:
    """Return the metadata of a file with these chunks."""
    return {PLACEMENTS: msgspec.json.encode(placements).decode()}


def join(files: Iterable[Path], target: Path) -> int:
    """Write the whole tensors, and return their number. If several files hold a chunk, the first is used.

    Raises OSError, or ValueError if a file is malformed or a chunk is missing.
    """
    infos: dict[str, TensorInfo] = {}
    chunks: dict[str, dict[tuple[int, ...], StoredTensor]] = {}
    for path in files:
        tensors, stored = safetensors_files.contents(path)
        for key, placement in msgspec.json.decode(stored.get(PLACEMENTS, ""), type=dict[str, ChunkPlacement]).items():
            for name in placement.names:
                infos[name] = replace(tensors[key].info, name=name, shape=placement.shape)
                chunks.setdefault(name, {}).setdefault(placement.saved_offsets, tensors[key])
    content = safetensors_files.encode(infos.values(), lambda name: _pieces(infos[name], chunks[name]))
    safetensors_files.write(target, content)
    return len(infos)


def _pieces(whole: TensorInfo, chunks: Mapping[tuple[int, ...], StoredTensor]) -> Iterator[bytes | memoryview]:
    """Yield a tensor's bytes. Chunks of whole rows follow each other, and others must be assembled in memory."""
    found = sum(math.prod(chunk.info.shape) for chunk in chunks.values())
    if found != whole.numel:
        raise ValueError(f"the shards of {whole.name} have {found} elements, expected {whole.numel}")
    if all(chunk.info.shape[1:] == whole.shape[1:] for chunk in chunks.values()):
        yield from (chunks[offsets].read() for offsets in sorted(chunks))
        return
    dtype = numpy.dtype(f"u{ITEM_BYTES[whole.dtype]}")
    values = numpy.empty(whole.shape, dtype)
    for offsets, chunk in chunks.items():
        region = tuple(slice(start, start + size) for start, size in zip(offsets, chunk.info.shape, strict=True))
        values[region] = numpy.frombuffer(chunk.read(), dtype).reshape(chunk.info.shape)
    yield values.reshape(-1).view(numpy.uint8).data
