"""Merge the servers' slices, or a sharded model's shards, into one safetensors file per model.

This module works on raw bytes, so that the end of a run does not wait for torch to be imported, and it holds one piece
in memory at a time. Its output is the same as that of `paceline.checkpoint.weights.save`.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import count, takewhile
from pathlib import Path

import numpy

from paceline.model import safetensors_files, sharded_weights
from paceline.model.safetensors_files import StoredTensor
from paceline.model.signature import Signature, TensorInfo
from paceline.model.weight_files import FILE, WHOLE, file, shard_file, signature_file, worker_file

PLAIN = ("float16", "float32", "float64", "complex64")  # NumPy uses the same names for these dtypes.
READ_BYTES = 1 << 20  # Per read.
# Bit masks for bfloat16. An all-ones exponent means NaN if the fraction is nonzero, and infinity otherwise.
EXPONENT = 0x7F80
FRACTION = 0x007F


@dataclass(frozen=True)
class _Sliced:
    """A tensor of the servers, and its slices in order."""

    info: TensorInfo
    slices: Sequence[StoredTensor]
    is_trained: bool


def has_weights(folder: Path) -> bool:
    """Return True if a training has written weights, or parts of them, into this folder."""
    return any((folder / name).exists() for name in (FILE, signature_file(), worker_file(0)))


def merge(folder: Path) -> tuple[str, str | None]:
    """Merge the parts into weight files, and remove the parts.

    Returns the SHA-256 of the weight files, and the name of the first non-finite tensor or None. With all-reduce, the
    workers report non-finite tensors instead.

    Raises FileNotFoundError if nothing was written, ValueError if a part is missing, and OSError.
    """
    non_finite = None
    if (folder / worker_file(0)).exists():
        _merge_workers(folder)
    elif not (folder / FILE).exists():
        non_finite = _merge_servers(folder)
    written = [path for pattern in WHOLE for path in sorted(folder.glob(pattern))]
    return _digest(written), non_finite


def is_finite(data: bytes, dtype: str, allows_infinity: bool) -> bool:
    """Return True if raw values hold no NaN, and no infinity unless that is allowed, as it is in a mask."""
    if dtype in PLAIN:
        values = numpy.frombuffer(data, dtype=dtype)
        return not numpy.isnan(values).any() if allows_infinity else bool(numpy.isfinite(values).all())
    if dtype == "bfloat16":
        bits = numpy.frombuffer(data, dtype=numpy.uint16)
        special = bits[bits & EXPONENT == EXPONENT]
        return not (special & FRACTION).any() if allows_infinity else not len(special)
    return True  # Other dtypes, such as integers, are not checked.


def _merge_workers(folder: Path) -> None:
    merged = []
    for model in takewhile(lambda number: (folder / worker_file(0, number)).exists(), count()):
        workers = int(safetensors_files.contents(folder / worker_file(0, model))[1][sharded_weights.WORKERS])
        parts = list(takewhile(Path.exists, (folder / worker_file(rank, model) for rank in range(workers))))
        if len(parts) < workers:
            raise ValueError(f"the weights of worker-{len(parts)} are missing")
        sharded_weights.join(parts, folder / file(model))
        merged += parts
    for part in merged:
        part.unlink()


def _merge_servers(folder: Path) -> str | None:
    models: dict[int, dict[str, _Sliced]] = {}
    aliases: dict[int, dict[str, str]] = {}
    group = 0
    while group == 0 or (folder / signature_file(group)).exists():
        signature = Signature.from_json(json.loads((folder / signature_file(group)).read_text()))
        pieces = _pieces(folder, group)
        known = models.get(signature.model, {})
        models[signature.model] = _untrained(signature, pieces) | known | _trained(signature, pieces)
        aliases.setdefault(signature.model, {}).update(signature.aliases)
        group += 1
    non_finite = [_write(folder / file(model), tensors, aliases[model]) for model, tensors in models.items()]
    for part in folder.glob(shard_file("*")):
        part.unlink()
    return next(filter(None, non_finite), None)


def _write(path: Path, tensors: Mapping[str, _Sliced], aliases: Mapping[str, str]) -> str | None:
    """Write one model, and return the name of its first non-finite tensor. Trained ones come first."""
    named = {**tensors, **{alias: tensors[name] for alias, name in aliases.items() if name in tensors}}
    non_finite = set[str]()

    def pieces(name: str) -> Iterator[bytes]:
        tensor = named[name]
        for piece in tensor.slices:
            data = piece.read()
            if not is_finite(data, tensor.info.dtype, allows_infinity=not tensor.is_trained):
                non_finite.add(name)
            yield data

    safetensors_files.write(path, (_storable(replace(each.info, name=name)) for name, each in named.items()), pieces)
    in_order = sorted(tensors, key=lambda name: not tensors[name].is_trained)
    return next((name for name in in_order if name in non_finite), None)


def _storable(info: TensorInfo) -> TensorInfo:
    """Describe a tensor as `paceline.model.tensor_bytes.storable` converts it."""
    return replace(info, dtype="float64", shape=(*info.shape, 2)) if info.dtype == "complex128" else info


def _digest(files: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            while part := file.read(READ_BYTES):
                digest.update(part)
    return digest.hexdigest()


def _pieces(folder: Path, group: int) -> dict[str, StoredTensor]:
    parts = sorted(folder.glob(shard_file("*", group)))
    if group == 0:  # The pattern also matches the files of other optimizer groups.
        parts = [p for p in parts if p.name.count(".") == 1]
    return {name: piece for part in parts for name, piece in safetensors_files.contents(part)[0].items()}


def _trained(signature: Signature, pieces: Mapping[str, StoredTensor]) -> dict[str, _Sliced]:
    slices: dict[int, dict[int, StoredTensor]] = {}
    for name, piece in pieces.items():
        index, colon, start = name.partition(":")
        if colon and index.isdigit():
            slices.setdefault(int(index), {})[int(start)] = piece
    return {
        info.name: _Sliced(info, [piece for _, piece in sorted(slices.get(index, {}).items())], is_trained=True)
        for index, info in enumerate(signature.parameters)
    }


def _untrained(signature: Signature, pieces: Mapping[str, StoredTensor]) -> dict[str, _Sliced]:
    return {
        info.name: _Sliced(info, [pieces[info.name]] if info.name in pieces else [], is_trained=False)
        for info in signature.untrained
        if info.name not in signature.transient
    }
