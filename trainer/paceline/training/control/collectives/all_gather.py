"""The collectives of the public API: all_gather and mean."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from paceline.training.control.collectives.json_values import decode, encode
from paceline.training.control.collectives.store_client import StoreClient
from paceline_core.errors import UsageError

ALL_GATHER = "paceline.all_gather"
MEAN = "paceline.mean"


def all_gather(value: Any, store: StoreClient | None) -> list[Any]:
    """Return every worker's value in rank order. A standalone run has no store."""
    text = encode(value, ALL_GATHER)
    return [decode(t) for t in store.gather(ALL_GATHER, text)] if store else [value]


def mean(value: Any, store: StoreClient | None) -> Any:
    """Return the mean of all workers' values. A standalone run has no store."""
    _check(value)
    text = encode(value, MEAN)
    if store is None:
        return value
    return _mean([decode(t) for t in store.gather(MEAN, text)], value)


def _check(value: Any) -> None:
    if isinstance(value, Mapping):
        for each in value.values():
            _check(each)
    elif isinstance(value, torch.Tensor):
        if not value.is_floating_point():
            raise UsageError(
                f"{MEAN}() takes floating-point tensors, not {value.dtype}; convert it, for example with .float()"
            )
    elif value is None or isinstance(value, str | list | tuple):
        raise UsageError(f"{MEAN}() takes a number, a tensor or a dict of these, not {type(value).__qualname__}")


def _mean(values: Sequence[Any], own: Any) -> Any:
    """Average in float64 and in rank order, so that every worker gets the same result."""
    kinds = [_kind(v) for v in values]
    for rank, kind in enumerate(kinds):
        if kind != kinds[0]:
            raise UsageError(f"worker-{rank} passed {kind} to {MEAN}(), but worker-0 passed {kinds[0]}")
    if isinstance(own, Mapping):
        return {k: _mean([v[k] for v in values], each) for k, each in own.items()}
    if isinstance(own, torch.Tensor):
        total = torch.stack([v.double() for v in values]).sum(0)
        return (total / len(values)).to(own.device, own.dtype)
    return sum(map(float, values)) / len(values)


def _kind(value: Any) -> str:
    if isinstance(value, Mapping):
        return f"a dict of {', '.join(sorted(value)) or 'nothing'}"
    if isinstance(value, torch.Tensor):
        return f"a tensor of {value.dtype} and shape {tuple(value.shape)}"
    return "a number"
