"""Reduce tensors to one number each, without waiting for their device and without copying them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch

from paceline.base._torch import sharding
from paceline.base._torch.device import Readback
from paceline_core.backports import zip

SAMPLED_VALUES = 1024  # Of one tensor, for the size of its update.
ALL_SAMPLED_VALUES = 1 << 20  # Of all tensors together.


class Numbers:
    """One number for each of some tensors, which may still be on its way to the host."""

    def __init__(self, tensors: Mapping[int, torch.Tensor], reduce: Callable[[torch.Tensor], torch.Tensor]) -> None:
        by_device: dict[torch.device, dict[int, torch.Tensor]] = {}
        for key, tensor in tensors.items():
            by_device.setdefault(tensor.device, {})[key] = reduce(tensor)
        self._parts = [(list(own), Readback(torch.stack(list(own.values())))) for own in by_device.values()]

    def is_ready(self) -> bool:
        """Return True if `read` would return at once."""
        return all(readback.is_ready() for _, readback in self._parts)

    def read(self) -> dict[int, Any]:
        """Return the numbers, under the keys of their tensors."""
        numbers: dict[int, Any] = {}
        for keys, readback in self._parts:
            numbers.update(zip(keys, readback.wait().tolist(), strict=True))
        return numbers


class Sample:
    """Evenly spaced values of some tensors. They are copied to the host, so that they hold no memory on a device."""

    def __init__(self, tensors: Mapping[int, torch.Tensor]) -> None:
        kinds: dict[tuple[torch.device, torch.dtype], dict[int, torch.Tensor]] = {}
        for key, view in sampled(tensors).items():
            kinds.setdefault((view.device, view.dtype), {})[key] = view
        self._parts = [
            ({key: len(view) for key, view in own.items()}, Readback(torch.cat(list(own.values()))))
            for own in kinds.values()
        ]

    def is_ready(self) -> bool:
        """Return True if `read` would return at once."""
        return all(readback.is_ready() for _, readback in self._parts)

    def read(self) -> dict[int, torch.Tensor]:
        """Return the values, under the keys of their tensors."""
        values: dict[int, torch.Tensor] = {}
        for lengths, readback in self._parts:
            values.update(zip(lengths, readback.wait().split(list(lengths.values())), strict=True))
        return values


class Changes(NamedTuple):
    """The root mean square of each tensor's change between two samples."""

    before: Sample
    after: Sample

    def is_ready(self) -> bool:
        """Return True if `read` would return at once."""
        return self.before.is_ready() and self.after.is_ready()

    def read(self) -> dict[int, Any]:
        """Return the numbers, under the keys of the tensors that both samples have in the same size."""
        after = self.after.read()
        return {
            key: root_mean_square(after[key] - values).item()
            for key, values in self.before.read().items()
            if key in after and after[key].shape == values.shape
        }


def dense(tensors: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Return this rank's values of the ordinary floating-point tensors, without those whose memory is released."""
    lazy = torch.nn.UninitializedParameter
    values = {key: sharding.local(each).detach() for key, each in tensors.items() if not isinstance(each, lazy)}
    return {
        key: each
        for key, each in values.items()
        if type(each) is torch.Tensor
        and each.layout is torch.strided
        and each.is_floating_point()
        and each.element_size() > 1
        and not each.is_meta
        and each.numel()
        and each.untyped_storage().nbytes()
    }


def total(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's sum, which is finite if all elements are. float16 is summed as float32 to avoid overflow."""
    return (tensor.sum(dtype=torch.float32) if tensor.dtype == torch.float16 else tensor.sum()).float()


def root_mean_square(tensor: torch.Tensor) -> torch.Tensor:
    """Return the root mean square of a tensor's elements."""
    norm = torch.linalg.vector_norm(tensor, dtype=torch.float32 if tensor.dtype == torch.float16 else None)
    result: torch.Tensor = norm.float() / math.sqrt(tensor.numel())
    return result


def flat(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return a flat view of a tensor in the order of its memory, or None if it has gaps, as a slice may."""
    ordered = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    return ordered.view(-1) if ordered.is_contiguous() else None


def sampled(tensors: Mapping[int, torch.Tensor]) -> dict[int, torch.Tensor]:
    """Return views of evenly spaced values of the tensors. The stride is odd, so that it meets all columns."""
    count = max(1, min(SAMPLED_VALUES, ALL_SAMPLED_VALUES // max(1, len(tensors))))
    views = {key: flat(tensor) for key, tensor in tensors.items()}
    return {key: view[:: math.ceil(len(view) / count) | 1] for key, view in views.items() if view is not None}
