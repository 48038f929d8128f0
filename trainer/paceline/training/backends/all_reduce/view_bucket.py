"""Gradients on an accelerator that live in the buffer in which they are summed."""

from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Any

import torch

from paceline.base._torch.device import Readback, has_streams
from paceline.base._torch.tensors import copy_each, storage_users
from paceline.training.backends.all_reduce.reduction_bucket import GradientBucket
from paceline.training.model.finite_gradients import norms_by_index

FIXED = "_paceline_fixed"  # An attribute of a gradient, which lasts exactly as long as that tensor.


def fix_addresses(parameters: Iterable[torch.Tensor]) -> None:
    """Mark the parameters' gradients as fixed in memory, because replays of a CUDA graph may write to them."""
    for parameter in parameters:
        if has_streams(parameter.device) and parameter.grad is not None:
            setattr(parameter.grad, FIXED, True)


def has_fixed_address(gradient: torch.Tensor | None) -> bool:
    """Return True if `fix_addresses` has seen this gradient."""
    return hasattr(gradient, FIXED)


def _must_stay(gradient: torch.Tensor) -> bool:
    # A gradient within a larger tensor may belong to a buffer of the script's, which must see the mean too.
    is_part = gradient.untyped_storage().nbytes() != gradient.nbytes
    return is_part or gradient.requires_grad or has_fixed_address(gradient)


class ViewBucket(GradientBucket):
    """Dense gradients of one device and dtype, which become views of one flat buffer and are reduced in their dtype.

    The buffer ends with one presence flag per parameter. A parameter without a gradient on any worker keeps none. If
    only some workers have one, the others count as zeros.

    The reduction overwrites the local gradients, so it cannot be repeated in a rebuilt ring.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], world_size: int) -> None:
        super().__init__(parameters, world_size)
        self._offsets = list(accumulate((p.numel() for p in parameters), initial=0))
        self._strides = [torch.empty_like(p, device="meta").stride() for p in parameters]
        self._flat: torch.Tensor | None = None
        self._own_users: int | None = None  # The buffer's `storage_users` while no gradient is a view of it.
        self._absent: list[int] = []
        self._outside: list[int] = []  # The gradients that must stay in their own memory.
        self._presence: Readback | None = None

    def collect(self) -> torch.Tensor:
        """Move the gradients into the buffer, which frees their own memory, and return the buffer.

        Raises RuntimeError if one is sparse.
        """
        gradients = {i: p.grad for i, p in enumerate(self.parameters) if p.grad is not None}
        self._absent = [i for i in range(len(self.parameters)) if i not in gradients]
        moved = {i: gradient for i, gradient in gradients.items() if not self._is_view(i, gradient)}
        flat = self._buffer(is_replaceable=len(moved) == len(gradients))
        views = {i: self._view(i) for i in moved}
        if moved:
            copy_each(list(views.values()), list(moved.values()))
        self._outside = [i for i, gradient in moved.items() if _must_stay(gradient)]
        for i in moved.keys() - set(self._outside):
            moved[i].data = views[i]
        return flat

    def launch(self, group: Any) -> None:
        """Start averaging the current gradients. Raises RuntimeError if one is sparse."""
        flat = self.collect()
        if self.watches:
            self._own_norms = norms_by_index([p.grad for p in self.parameters])
        flat.div_(self.world_size)  # Dividing first keeps a sum in float16 from overflowing.
        presence = flat[self._offsets[-1] :].fill_(1)
        for i in self._absent:
            self._view(i).zero_()
            presence[i].zero_()
        self._work = group.sum(flat)

    def wait(self) -> None:
        """Make the device's stream wait for the mean."""
        super().wait()
        if self._absent and self._flat is not None:
            self._presence = Readback(self._flat[self._offsets[-1] :])

    def write(self) -> list[int]:
        """Write the means into the gradients that are not views of the buffer.

        Return the indices of the parameters that have no gradient on any worker.
        """
        if self._outside:
            outside: list[Any] = [self.parameters[i].grad for i in self._outside]
            copy_each(outside, [self._view(i) for i in self._outside])
        if self._presence is None:
            return []
        workers = self._presence.wait().tolist()  # Only a worker that lacks a gradient waits for the device.
        self._presence = None
        for i in self._absent:
            if workers[i]:
                self.parameters[i].grad = self._view(i).detach()
        return [i for i in self._absent if not workers[i]]

    def _buffer(self, is_replaceable: bool) -> torch.Tensor:
        """Return the flat buffer. With `is_replaceable`, allocate a new one if the script still holds views of it."""
        if self._flat is None or (is_replaceable and storage_users(self._flat) != self._own_users):
            like = self.parameters[0]
            self._flat = torch.empty(self._offsets[-1] + len(self.parameters), dtype=like.dtype, device=like.device)
            self._own_users = storage_users(self._flat)
        return self._flat

    def _view(self, index: int) -> torch.Tensor:
        assert self._flat is not None, "collect() has allocated it"
        return self._flat.as_strided(self.parameters[index].shape, self._strides[index], self._offsets[index])

    def _is_view(self, index: int, gradient: torch.Tensor) -> bool:
        if self._flat is None:
            return False
        address = self._flat.data_ptr() + self._offsets[index] * self._flat.element_size()
        return gradient.data_ptr() == address and gradient.stride() == self._strides[index]
