"""Convert a script's values to what `torch.load` reads without unpickling, and merge them back into the script's own.

A plain value consists of numbers, strings, tensors, NumPy's arrays, and the standard containers.
"""

from __future__ import annotations

import sys
from collections import deque
from typing import Any

import torch

from paceline.keep_progress.fingerprints import MAX_DEPTH, SCALARS, is_array, own_shard

CONTAINERS = {kind.__name__: kind for kind in (list, tuple, set, deque)}


def is_plain(value: object, depth: int = MAX_DEPTH) -> bool:
    """Return True if `encode` accepts a value."""
    if type(value) in SCALARS or isinstance(value, torch.Tensor) or is_array(value):
        return True
    if isinstance(value, dict) and depth:
        return all(is_plain(each, depth - 1) for item in value.items() for each in item)
    return type(value) in CONTAINERS.values() and depth > 0 and all(is_plain(each, depth - 1) for each in value)  # type: ignore[attr-defined]


def encode(value: Any) -> Any:
    """Return a scalar as it is, and any other plain value as its kind and its contents. No tensor is copied."""
    if type(value) in SCALARS:
        return value
    if isinstance(value, torch.Tensor):
        return "tensor" if value.device.type == "cpu" else "device tensor", own_shard(value)
    if is_array(value):
        return "array", (value.dtype.name, value.shape, bytearray(value.tobytes()).hex())
    if isinstance(value, dict):
        return "dict", [(encode(key), encode(each)) for key, each in value.items()]
    return type(value).__name__, list(map(encode, value))


def merged(current: Any, encoded: Any, device: torch.device) -> Any:
    """Return an encoded value. If `current` is a tensor or a container that can hold it, that is changed and returned.

    The script may have other references to such an object, and a dict may be a defaultdict.
    """
    if type(encoded) in SCALARS:
        return encoded
    kind, contents = encoded
    if kind.endswith("tensor"):
        return _merged_tensor(current, contents, torch.device("cpu") if kind == "tensor" else device)
    if kind == "array":
        dtype, shape, data = contents
        return sys.modules["numpy"].frombuffer(bytearray.fromhex(data), dtype).reshape(shape)[()]
    if kind == "dict":
        target = current if isinstance(current, dict) else {}
        keys = [merged(None, key, device) for key, _ in contents]
        has_default = getattr(target, "default_factory", None) is not None
        olds = [target[key] if has_default else target.get(key) for key in keys]
        target.clear()
        for index, (_, each) in enumerate(contents):
            target[keys[index]] = merged(olds[index], each, device)
        return target
    is_same_kind = type(current) is CONTAINERS[kind]
    olds = list(current) if is_same_kind and len(current) == len(contents) else [None] * len(contents)
    items = [merged(olds[index], each, device) for index, each in enumerate(contents)]
    if not is_same_kind or kind == "tuple":
        return CONTAINERS[kind](items)
    current.clear()
    (current.update if kind == "set" else current.extend)(items)
    return current


def _merged_tensor(current: Any, saved: torch.Tensor, device: torch.device) -> torch.Tensor:
    if not isinstance(current, torch.Tensor) or current.is_inference():
        return saved.to(device)
    shard = own_shard(current)
    if (shard.shape, shard.dtype) != (saved.shape, saved.dtype):
        return saved.to(device)
    shard.copy_(saved)
    return current
