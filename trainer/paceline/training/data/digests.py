"""Hash batches and datasets cheaply, to compare them between workers."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import PurePath
from typing import Any

import torch
from torch.utils.data import Dataset

from paceline.training.data import hugging_face

HASHED_BYTES = 1 << 16  # Per tensor.
SAMPLED_ROWS = 8
# The limits of the search for a dataset's samples in its attributes.
MAX_DEPTH = 4
MAX_PARTS = 32


def of_batch(batch: Any) -> str:
    """Hash a batch. For values other than tensors, arrays, numbers and strings, only the type is hashed."""
    return _hash(_parts(batch))


def of_dataset(dataset: Any) -> str:
    """Hash a few entries of each list, tensor, array or table in a map-style dataset that has one entry per sample.

    This never calls the dataset's own __getitem__, which may open files, change state or draw random numbers.
    """
    try:
        return _hash(_columns(dataset, len(dataset), MAX_DEPTH))
    except Exception:  # The script's objects may fail in any way, and need not have a length.
        return ""


def _columns(value: Any, length: int, depth: int) -> Iterator[bytes]:
    rows = range(0, length, max(1, length // SAMPLED_ROWS))
    if (table := hugging_face.stored_rows(value, rows)) is not None:
        yield from _parts(table)
    elif _rows_in(value) == length:
        is_frame = hasattr(value, "iloc")
        yield from _parts(value.iloc[list(rows)].to_numpy().tolist() if is_frame else [value[row] for row in rows])
    elif depth:
        for part in _children(value, is_root=depth == MAX_DEPTH)[:MAX_PARTS]:
            is_wrapped = isinstance(part, Dataset) and hasattr(part, "__len__")
            yield from _columns(part, len(part) if is_wrapped else length, depth - 1)


def _rows_in(value: Any) -> int | None:
    """Return the length of a list, tuple, tensor, NumPy array or pandas table, and None for any other value."""
    if type(value) in (list, tuple):
        return len(value)
    is_array = isinstance(value, torch.Tensor) or type(value).__module__.partition(".")[0] in ("numpy", "pandas")
    return len(value) if is_array and getattr(value, "ndim", 0) > 0 else None


def _children(value: Any, is_root: bool) -> list[Any]:
    if isinstance(value, Mapping):
        return list(value.values()) if len(value) <= MAX_PARTS else []
    if type(value) in (list, tuple):
        return list(value) if len(value) <= MAX_PARTS else []
    return list(getattr(value, "__dict__", {}).values()) if is_root or isinstance(value, Dataset) else []


def _hash(parts: Iterable[bytes]) -> str:
    digest = hashlib.blake2b(digest_size=16)
    for part in parts:
        digest.update(part)
    return digest.hexdigest()


def _parts(batch: Any) -> Iterator[bytes]:
    if isinstance(batch, torch.Tensor) and batch.layout == torch.strided:
        part = batch.detach().flatten()[: HASHED_BYTES // batch.element_size()].cpu()
        yield f"{batch.dtype}{tuple(batch.shape)}{part.tolist()}".encode()
    elif type(batch).__module__ == "numpy" and not batch.dtype.hasobject:
        yield batch.reshape(-1)[:HASHED_BYTES].tobytes()
    elif isinstance(batch, Mapping):
        yield from chain.from_iterable(_parts(v) for v in batch.values())
    elif isinstance(batch, Sequence) and not isinstance(batch, str | bytes):
        yield from chain.from_iterable(_parts(v) for v in batch)
    elif isinstance(batch, int | float | str | bytes | PurePath):
        yield repr(batch).encode()
    else:
        yield type(batch).__qualname__.encode()
