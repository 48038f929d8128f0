"""Compute short digests of tensors and plain values, which are equal in two processes if the values are.

A large tensor or list is sampled, so a digest copies almost nothing, and takes the same time for any size. It shows
that a value was not loaded, or belongs to another step. It does not show that a few elements are damaged.
"""

from __future__ import annotations

import ctypes
import enum
import sys
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from paceline.base._torch import sharding
from paceline.base._torch.tensors import inner_tensors

RUNS = 128  # A sample of a tensor has this many evenly spaced runs,
RUN_LENGTH = 64  # of this many elements.
SAMPLED_ITEMS = 1024
MAX_DEPTH = 8
SCALARS = (bool, int, float, str, bytes, type(None))
SEQUENCES = (list, tuple, deque)


def digest(value: object) -> str:
    """Return the digest of a value. Of an object that is neither a tensor nor plain data, only the type counts."""
    checksum = 0
    for part in _parts(value, MAX_DEPTH):
        checksum = zlib.crc32(part, checksum)
    return f"{checksum:08x}"


def own_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return the values of a tensor that this rank holds, without a copy."""
    return sharding.local(getattr(tensor, "ds_tensor", tensor))  # DeepSpeed's ZeRO 3 keeps its shard there.


def model_tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return a model's parameters and buffers, by the names that they have without wrappers."""
    sharding.reshard(model)
    named = (*model.named_parameters(), *model.named_buffers())
    return {sharding.own_name(name): each for name, each in named if not torch.nn.parameter.is_lazy(each)}


def of_model(model: torch.nn.Module) -> dict[str, str]:
    """Return the digest of each of `model_tensors`."""
    return {name: digest(each) for name, each in model_tensors(model).items()}


def of_optimizer(optimizer: Any) -> dict[str, str]:
    """Return the digests of an optimizer's settings and of each parameter's state, by a description of each."""
    digests = {"number of parameter groups": str(len(optimizer.param_groups))}
    for number, group in enumerate(optimizer.param_groups):
        digests |= {f"{key} of group {number}": digest(value) for key, value in group.items() if "param" not in key}
        for index, parameter in enumerate(group["params"]):
            state = optimizer.state.get(parameter, {})
            digests |= {f"{key} of parameter {number}.{index}": digest(value) for key, value in state.items()}
    return digests


def is_array(value: object) -> bool:
    """Return True for one of NumPy's arrays or scalars that holds numbers."""
    numpy = sys.modules.get("numpy")
    return numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic)) and value.dtype.kind in "biuf"


def _parts(value: Any, depth: int) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor):
        for inner in inner_tensors(own_shard(value)).values():
            yield _sample(inner)
    elif is_array(value):
        yield value.flat[:: max(1, value.size // (RUNS * RUN_LENGTH))].tobytes()
    elif isinstance(value, (*SCALARS, enum.Enum)):
        yield repr(value).encode()
    elif isinstance(value, (set, frozenset)) and depth:
        yield from _parts(sorted(map(digest, value)), depth - 1)
    elif isinstance(value, (Mapping, *SEQUENCES)) and depth:
        items = list(value.items() if isinstance(value, Mapping) else value)
        yield b"[%d" % len(items)
        for item in items[:: 1 + len(items) // SAMPLED_ITEMS]:
            yield from _parts(item, depth - 1)
    else:
        yield type(value).__name__.encode()


def _sample(tensor: torch.Tensor) -> bytes:
    description = f"{tensor.dtype} {tensor.numel()}".encode()
    if tensor.is_meta or tensor.layout is not torch.strided or not tensor.numel():
        return description
    flat = tensor.reshape(-1)
    if len(flat) > RUNS * RUN_LENGTH:
        flat = flat[: len(flat) - len(flat) % RUNS].view(RUNS, -1)[:, :RUN_LENGTH]
    flat = flat.cpu().contiguous()
    return description + ctypes.string_at(flat.data_ptr(), flat.numel() * flat.element_size())
