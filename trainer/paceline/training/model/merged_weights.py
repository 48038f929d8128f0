"""Merge the servers' slices, or a sharded model's shards, into one safetensors file per model.

This module works on raw bytes, so that the end of a run does not wait for torch to be imported, and it holds one piece
in memory at a time. Its output is the same as that of `paceline.training.checkpoint.weights.save`.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

import numpy

from paceline.training.model import safetensors_files, sharded_weights
from paceline.training.model.safetensors_files import StoredTensor
from paceline.training.model.signature import Signature, TensorInfo
from paceline.training.model.table_files import StoredTables
from paceline.training.model.weight_files import (
    FILE,
    WHOLE,
    extras_file,
    file,
    shard_file,
    signature_file,
    tables_file,
    worker_file,
)

PLAIN = ("float16", "float32", "float64", "complex64")  # NumPy uses the same names for these dtypes.
READ_BYTES = 1 << 20  # Per read.
# Bit masks for bfloat16. An all-ones exponent means NaN if the fraction is nonzero, and infinity otherwise.
EXPONENT = 0x7F80
FRACTION = 0x007F


class ServerFiles(NamedTuple):
    """The files in which the servers have stored one optimizer group. Those of `tables` are in the servers' order."""

    signature: Signature
    parameters: Sequence[Path]
    tables: Sequence[Path]


class Written(NamedTuple):
    """The result of writing a merged file: its number of tensors, its first non-finite one, and any missing keys."""

    tensors: int
    non_finite: str | None = None
    missing: Sequence[str] = ()


@dataclass(frozen=True)
class _Sliced:
    """A tensor that the servers stored in slices, with a function that yields its bytes."""

    info: TensorInfo
    pieces: Callable[[], Iterable[bytes | memoryview]]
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
    is_sharded = (folder / worker_file(0)).exists() and not (folder / shard_file(0)).exists()
    if not is_sharded and not (folder / FILE).exists():
        non_finite = _merge_servers(folder)
    _merge_workers(folder)  # With servers, a worker writes a model only if theirs is out of date.
    written = [path for pattern in WHOLE for path in sorted(folder.glob(pattern))]
    return _digest(written), non_finite


def is_finite(data: bytes | memoryview, dtype: str, allows_infinity: bool) -> bool:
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
    numbers = (path.name.split(".")[1] for path in folder.glob(worker_file(0, "*")))
    for model in sorted(map(int, filter(str.isdecimal, numbers))):
        workers = int(safetensors_files.contents(folder / worker_file(0, model))[1][sharded_weights.WORKERS])
        parts = list(takewhile(Path.exists, (folder / worker_file(rank, model) for rank in range(workers))))
        if len(parts) < workers:
            raise ValueError(f"the weights of worker-{len(parts)} are missing")
        sharded_weights.join(parts, folder / file(model))
        merged += parts
    for part in merged:
        part.unlink()


def _merge_servers(folder: Path) -> str | None:
    models: dict[int, list[ServerFiles]] = {}
    group = 0
    while group == 0 or (folder / signature_file(group)).exists():
        signature = Signature.from_json(json.loads((folder / signature_file(group)).read_text()))
        parts = sorted(folder.glob(shard_file("*", group)))
        if group == 0:  # The pattern also matches the files of other optimizer groups.
            parts = [p for p in parts if p.name.count(".") == 1]
        tables = [folder / tables_file(ordinal, group) for ordinal in range(len(parts))] if signature.tables else []
        models.setdefault(signature.model, []).append(ServerFiles(signature, parts, tables))
        group += 1
    extras = {model: path for model in models if (path := folder / extras_file(model)).exists()}
    non_finite = [
        write_model(groups, folder / file(model), extras.get(model)).non_finite for model, groups in models.items()
    ]
    for part in (*folder.glob(shard_file("*")), *extras.values()):
        part.unlink()
    return next(filter(None, non_finite), None)


def write_model(groups: Sequence[ServerFiles], path: Path, extras: Path | None = None) -> Written:
    """Write one model's state dict, given its optimizer groups and a file with the entries that those lack.

    Raises OSError, or ValueError for a missing part.
    """
    tensors: dict[str, _Sliced] = {}
    entries: dict[str, str] = {}
    plain: dict[str, str] = {}
    for signature, parameters, tables in groups:
        stored = {name: piece for part in parameters for name, piece in safetensors_files.contents(part)[0].items()}
        tensors = _untrained(signature, stored) | tensors | _trained(signature, stored) | _tables(signature, tables)
        entries |= signature.plain_entries if signature.entries is None else signature.entries
        plain |= signature.plain_entries
    named = {key: tensors[name] for key, name in entries.items() if name in tensors}
    for key, extra in safetensors_files.contents(extras)[0].items() if extras else ():
        named.setdefault(key, _Sliced(extra.info, _reader([extra]), is_trained=False))
    # No state dict has a trained parameter outside the model, whose values would otherwise be lost.
    named |= {name: each for name, each in tensors.items() if re.fullmatch(r"optimizer\.\d+", name)}
    if entries.keys() - named.keys():  # Keep the tensors from which the missing entries may be computed.
        used = set(entries.values())
        named = {key: tensors[name] for key, name in plain.items() if name not in used} | named
    non_finite = set[str]()

    def pieces(name: str) -> Iterator[bytes | memoryview]:
        tensor = named[name]
        for data in tensor.pieces():
            if not is_finite(data, tensor.info.dtype, allows_infinity=not tensor.is_trained):
                non_finite.add(name)
            yield data

    infos = (_storable(replace(each.info, name=name)) for name, each in named.items())
    safetensors_files.write(path, safetensors_files.encode(infos, pieces))
    in_order = sorted(named, key=lambda name: not named[name].is_trained)
    first = next((name for name in in_order if name in non_finite), None)
    return Written(len(named), first, sorted(entries.keys() - named.keys()))


def _storable(info: TensorInfo) -> TensorInfo:
    """Describe a tensor as `paceline.training.model.tensor_bytes.storable` converts it."""
    return replace(info, dtype="float64", shape=(*info.shape, 2)) if info.dtype == "complex128" else info


def _digest(files: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for path in files:
        with path.open("rb") as file:
            while part := file.read(READ_BYTES):
                digest.update(part)
    return digest.hexdigest()


def _reader(slices: Sequence[StoredTensor]) -> Callable[[], Iterable[bytes]]:
    return partial(map, StoredTensor.read, slices)


def _tables(signature: Signature, paths: Sequence[Path]) -> dict[str, _Sliced]:
    stored = StoredTables(signature, paths)
    return {
        info.name: _Sliced(info, partial(stored.pieces, index), is_trained=True)
        for index, info in enumerate(signature.tables)
    }


def _trained(signature: Signature, pieces: Mapping[str, StoredTensor]) -> dict[str, _Sliced]:
    slices: dict[int, dict[int, StoredTensor]] = {}
    for name, piece in pieces.items():
        index, colon, start = name.partition(":")
        if colon and index.isdigit():
            slices.setdefault(int(index), {})[int(start)] = piece
    return {
        info.name: _Sliced(
            info, _reader([piece for _, piece in sorted(slices.get(index, {}).items())]), is_trained=True
        )
        for index, info in enumerate(signature.parameters)
    }


def _untrained(signature: Signature, pieces: Mapping[str, StoredTensor]) -> dict[str, _Sliced]:
    return {
        info.name: _Sliced(info, _reader([pieces[info.name]] if info.name in pieces else []), is_trained=False)
        for info in signature.untrained
    }
