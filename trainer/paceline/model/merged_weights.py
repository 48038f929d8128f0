"""Merge the servers' weight slices into one safetensors file per model.

This module works on raw bytes, so that the end of a run does not wait for torch to be imported. Its output is the same
as that of `paceline.checkpoint.weights.save`.
"""

import hashlib
import json
import mmap
import os
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy
from safetensors import TensorSpec, serialize_file

from paceline.files import private_writing
from paceline.files.safetensors_errors import as_os_errors
from paceline.model.signature import Signature, TensorInfo
from paceline.model.weight_files import FILE, WHOLE, file, shard_file, signature_file

PLAIN = ("float16", "float32", "float64", "complex64")  # NumPy uses the same names for these dtypes.
READ_BYTES = 1 << 20  # Per read.
# Bit masks for bfloat16. An all-ones exponent means NaN if the fraction is nonzero, and infinity otherwise.
EXPONENT = 0x7F80
FRACTION = 0x007F


@dataclass(frozen=True)
class Stored:
    """A tensor as raw bytes. `dtype` is torch's name for its type."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes | memoryview


def merge(folder: Path) -> tuple[str, str | None]:
    """Merge the shard files into weight files, and remove the shard files.

    Returns the SHA-256 of the weight files, and the name of the first non-finite tensor or None. With all-reduce, the
    files already exist and worker 0 reports non-finite tensors instead.

    Raises FileNotFoundError if no server wrote anything, ValueError if one server's part is missing, and OSError.
    """
    non_finite = None
    if not (folder / FILE).exists():
        models: dict[int, dict[str, Stored]] = {}
        trained: dict[int, dict[str, Stored]] = {}
        aliases: dict[int, dict[str, str]] = {}
        pair = 0
        while pair == 0 or (folder / signature_file(pair)).exists():
            signature = Signature.from_json(json.loads((folder / signature_file(pair)).read_text()))
            pieces = _pieces(folder, pair)
            models.setdefault(signature.model, {}).update(_untrained(signature, pieces))
            trained.setdefault(signature.model, {}).update(_trained(signature, pieces))
            aliases.setdefault(signature.model, {}).update(signature.aliases)
            pair += 1
        for model, tensors in models.items():
            state_dict = tensors | trained[model]
            non_finite = non_finite or first_not_finite(trained[model], tensors)
            state_dict |= {alias: state_dict[name] for alias, name in aliases[model].items() if name in state_dict}
            _save(state_dict, folder / file(model))
        for part in folder.glob(shard_file("*")):
            part.unlink()
    written = [path for pattern in WHOLE for path in sorted(folder.glob(pattern))]
    return _digest(written), non_finite


def _digest(files: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            while part := file.read(READ_BYTES):
                digest.update(part)
    return digest.hexdigest()


def first_not_finite(trained: Mapping[str, Stored], untrained: Mapping[str, Stored]) -> str | None:
    """Return the name of the first tensor with a NaN, or of a trained one with an infinity, or None.

    Untrained tensors, such as masks, may contain infinities.
    """
    for name, tensor in trained.items():
        if not _is_finite(tensor, infinities=False):
            return name
    return next((name for name, tensor in untrained.items() if not _is_finite(tensor, infinities=True)), None)


def _is_finite(tensor: Stored, infinities: bool) -> bool:
    """Return True if all values are finite. If `infinities` is True, reject only NaN."""
    if tensor.dtype in PLAIN:
        values = numpy.frombuffer(tensor.data, dtype=tensor.dtype)
        return not numpy.isnan(values).any() if infinities else bool(numpy.isfinite(values).all())
    if tensor.dtype == "bfloat16":
        bits = numpy.frombuffer(tensor.data, dtype=numpy.uint16)
        special = bits[bits & EXPONENT == EXPONENT]
        return not (special & FRACTION).any() if infinities else not len(special)
    return True  # Other dtypes, such as integers, are not checked.


def _save(tensors: Mapping[str, Stored], path: Path) -> None:
    """Write a safetensors file atomically."""
    temporary = path.with_suffix(".tmp")
    # These arrays must stay alive until the file is written.
    memory = {name: numpy.frombuffer(tensor.data, dtype=numpy.uint8) for name, tensor in tensors.items()}
    specs = {
        name: TensorSpec(
            dtype=tensor.dtype, shape=tensor.shape, data_ptr=memory[name].ctypes.data, data_len=len(tensor.data)
        )
        for name, tensor in tensors.items()
    }
    with as_os_errors(path):
        serialize_file(specs, temporary)
    private_writing.set_mode(temporary)
    os.replace(temporary, path)


def _pieces(folder: Path, pair: int) -> dict[str, memoryview]:
    parts = sorted(folder.glob(shard_file("*", pair)))
    if pair == 0:  # The pattern also matches the files of other optimizer groups.
        parts = [p for p in parts if p.name.count(".") == 1]
    return {name: piece for part in parts for name, piece in _tensors(part)}


def _tensors(path: Path) -> Iterator[tuple[str, memoryview]]:
    """Yield a safetensors file's tensors as memory-mapped views, so that only joined tensors need memory.

    The file consists of the header's length, a JSON header with each tensor's offsets, and the data.
    """
    with path.open("rb") as file:
        contents = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    start = 8 + struct.unpack_from("<Q", contents)[0]
    for name, entry in json.loads(bytes(contents[8:start])).items():
        if name != "__metadata__":
            first, end = entry["data_offsets"]
            yield name, contents[start + first : start + end]


def _trained(signature: Signature, pieces: Mapping[str, memoryview]) -> dict[str, Stored]:
    slices: dict[int, list[tuple[int, memoryview]]] = {}
    for name, piece in pieces.items():
        index, colon, start = name.partition(":")
        if colon and index.isdigit():
            slices.setdefault(int(index), []).append((int(start), piece))
    return {info.name: _joined(info, sorted(slices.get(i, []))) for i, info in enumerate(signature.parameters)}


def _joined(info: TensorInfo, pieces: Sequence[tuple[int, memoryview]]) -> Stored:
    data = pieces[0][1] if len(pieces) == 1 else b"".join(piece for _, piece in pieces)
    if len(data) != info.nbytes:
        raise ValueError(f"{info.name} has {len(data)} bytes, expected {info.nbytes}")
    if info.dtype == "complex128":  # This matches `paceline.model.tensor_bytes.storable`.
        return Stored("float64", (*info.shape, 2), data)
    return Stored(info.dtype, tuple(info.shape), data)


def _untrained(signature: Signature, pieces: Mapping[str, memoryview]) -> dict[str, Stored]:
    kept = [info for info in signature.untrained if info.name not in signature.transient]
    return {info.name: _joined(info, [(0, pieces.get(info.name, memoryview(b"")))]) for info in kept}
