"""Gradients that are summed in one collective: many dense ones in a flat buffer, or a single sparse one."""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch

from paceline.base._torch.tensors import copy_each
from paceline.training.model.finite_gradients import HALVES, is_certainly_finite, norms_by_index

EXACT = 1 << 24  # float32 represents integers exactly up to this value.


class _Buffer:
    """A flat buffer: each parameter's gradient, a presence flag for each, and one element for `common`."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        dtype = torch.float32 if parameters[0].dtype in HALVES else parameters[0].dtype
        sizes = [*(p.numel() for p in parameters), len(parameters), 1]
        self.flat = torch.zeros(sum(sizes), dtype=dtype, device=parameters[0].device)
        *pieces, self.presence, self.common = self.flat.split(sizes)
        self.views = [piece.view(p.shape) for piece, p in zip(pieces, parameters, strict=True)]
        self.values, self.flags = self.flat.split([sum(sizes[:-2]), sum(sizes[-2:])])
        self.targets = [*self.views, self.presence]


class GradientBucket:
    """Some parameters whose gradients are reduced together, with the settings that every kind of bucket has."""

    def __init__(self, parameters: Sequence[torch.Tensor], world_size: int) -> None:
        self.parameters = parameters
        self.world_size = world_size  # The number of workers to average over.
        self.watches = False  # Check the local gradients for non-finite values.
        # By index. The norms of local gradients that are known to be finite may be left out.
        self._own_norms: Sequence[tuple[int, torch.Tensor | float]] = ()
        self._work: Any = None
        # The rest serves rebuilds, which only a ring of ReductionBuckets makes.
        self.keeps = False
        self.adds = True
        self.means: torch.Tensor | None = None
        self.common: int | None = None

    def configure(self, world_size: int, *, watches: bool, keeps: bool, adds: bool) -> None:
        """Change the settings for the next reductions."""
        self.world_size = world_size
        self.watches = watches
        self.keeps = keeps
        self.adds = adds

    def carry(self, checksum: int | None) -> None:
        """Include a checksum in the next reduction, so that `differs` can tell whether all workers have the same."""
        self.common = checksum

    def own_not_finite(self) -> int | None:
        """Return the index of the first parameter whose local gradient was not finite, or None."""
        return next((index for index, norm in self._own_norms if not math.isfinite(norm)), None)

    def wait(self) -> None:
        """Wait for the reduction. On a GPU, the stream waits instead of the caller."""
        self._work.wait()
        self._work = None

    def drain(self) -> None:
        """Wait until an operation on a broken group has failed.

        Only the buckets of a ring that can be rebuilt do so.
        """

    def differs(self) -> bool:
        """Return whether the workers' checksums differed, which is False here.

        Only a ring that can be rebuilt compares checksums, and its buckets override this method.
        """
        return False


class ReductionBucket(GradientBucket):
    """Dense gradients of one device and dtype, which are copied into a buffer and stay unchanged until `write`.

    Half-precision gradients are averaged in float32 and rounded once. A parameter without a gradient on any worker
    keeps none. If only some workers have one, the others count as zeros.

    If `adds` is False, the bucket sends zeros and receives the other workers' mean. If `keeps` is True, a second buffer
    preserves the last means until the next reduction ends. `common` is a number that all workers should agree on, and
    its mean shows whether they do.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], world_size: int) -> None:
        super().__init__(parameters, world_size)
        self._divisor = world_size  # It is 1 if the sum is already the mean.
        self._buffer = _Buffer(parameters)
        self._other: _Buffer | None = None  # The second buffer, for `keeps`.
        self._ones = torch.ones_like(self._buffer.presence)
        self._gradients: list[torch.Tensor | None] = []

    @property
    def length(self) -> int:
        """Return the number of elements in the buffer."""
        return len(self._buffer.flat)

    def launch(self, group: Any) -> None:
        """Start summing the current gradients. Raises RuntimeError if one is sparse."""
        buffer = self._begin()
        self._fill()
        self._divisor = self.world_size
        if buffer.flat.is_cpu and not self._divisor & (self._divisor - 1):
            buffer.flat.mul_(1 / self._divisor)  # This is exact for a power of two, and the buffer is in the cache now.
            self._divisor = 1
        self._work = self._sum(group)

    def _sum(self, group: Any) -> Any:
        return group.sum(self._buffer.flat)

    def release(self) -> None:
        """Drop the kept means, so that the next reduction needs no second buffer."""
        self.means = self._other = None

    def _begin(self) -> _Buffer:
        """Record the current gradients, and return a buffer other than the one that holds the previous means."""
        if self.means is self._buffer.flat:
            self._buffer, self._other = self._other or _Buffer(self.parameters), self._buffer
        self._gradients = [p.grad for p in self.parameters]
        return self._buffer

    def _fill(self) -> None:
        """Copy this worker's contribution into the buffer."""
        buffer = self._buffer
        gradients = self._gradients
        present: list[Any] = [g for g in gradients if g is not None]
        if len(present) == len(gradients):
            copy_each(buffer.targets, [*present, self._ones])
        else:
            buffer.flat.zero_()
            here = [i for i, g in enumerate(gradients) if g is not None]
            if here:
                copy_each([buffer.views[i] for i in here], present)
            buffer.presence.copy_(torch.tensor([g is not None for g in gradients], dtype=torch.bool, device="cpu"))
        self._fill_common()
        if not self.adds:
            buffer.flat.zero_()

    def _fill_common(self) -> None:
        if self.common is not None:
            self.common %= EXACT // self.world_size  # This keeps the sum exact.
            self._buffer.common.fill_(self.common)

    def _check_own(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Record the norms of the local gradients if the means may not be finite, to find the parameter at fault."""
        self._own_norms = () if is_certainly_finite(self._buffer.flat) or not self.adds else norms_by_index(gradients)

    def drain(self) -> None:
        """Wait until an operation on a broken group has failed."""
        work = self._work
        self._work = None
        if work is not None:
            with suppress(RuntimeError):
                work.wait()

    def take(self, means: torch.Tensor) -> None:
        """Use the mean gradients received from another worker, instead of running the reduction."""
        self._gradients = [p.grad for p in self.parameters]
        self._buffer.flat.copy_(means)
        self._divisor = 1
        self.common = None

    def differs(self) -> bool:
        """Return True if the workers disagreed on `common` in the last reduction."""
        if self.common is None:
            return False
        return bool(abs(self._buffer.common.item() - self.common) > 0.5)  # A GPU divides inexactly.

    def write(self) -> list[int]:
        """Copy the means into the gradients, and return the indices of parameters that have none on any worker."""
        buffer = self._buffer
        gradients = self._gradients
        self._gradients = []
        if self._divisor != 1:
            buffer.flat.div_(self._divisor)
        self.means = buffer.flat if self.keeps else None
        present: list[Any] = [g for g in gradients if g is not None]
        if self.watches:
            self._check_own(gradients)
        if len(present) == len(gradients):
            copy_each(present, buffer.views)
            return []
        # Only a worker that lacks a gradient reads the presence flags, which waits for the device.
        nowhere = [i for i, share in enumerate(buffer.presence.tolist()) if share == 0]
        for i, gradient in enumerate(gradients):
            if gradient is not None:
                gradient.copy_(buffer.views[i])
            elif i not in nowhere:
                parameter = self.parameters[i]
                parameter.grad = torch.empty_like(parameter, requires_grad=False).copy_(buffer.views[i])
        return nowhere


class SparseBucket(GradientBucket):
    """One parameter's sparse gradient. A worker without one contributes nothing."""

    def __init__(self, parameter: torch.Tensor, world_size: int) -> None:
        super().__init__([parameter], world_size)
        self._sum: Any = None
        self.length = 0

    def launch(self, group: Any) -> None:
        """Start summing the current gradient."""
        parameter = self.parameters[0]
        gradient = parameter.grad
        if gradient is None:
            self._sum = _no_rows(parameter)
        else:
            self._sum = gradient.clone() if gradient.layout is torch.sparse_coo else gradient.to_sparse(1)
        self._sum = self._sum.coalesce()
        if self.watches:
            self._own_norms = [(0, self._sum.values().norm())]  # It is read only if the mean is not finite.
        self._work = group.allreduce([self._sum])

    def write(self) -> list[int]:
        """Set the parameter's gradient to the mean. Return [0] if no worker has a gradient for it, and otherwise []."""
        parameter = self.parameters[0]
        mean = self._sum.coalesce()
        self._sum = None
        if parameter.grad is None and mean.indices().shape[1] == 0:
            return [0]
        mean.values().div_(self.world_size)
        parameter.grad = mean if parameter.grad is None or parameter.grad.is_sparse else mean.to_dense()
        return []


def _no_rows(parameter: torch.Tensor) -> torch.Tensor:
    """Return an empty sparse gradient, with one sparse dimension like an embedding's."""
    rows = torch.empty((0, *parameter.shape[1:]), dtype=parameter.dtype, device=parameter.device)
    index = torch.empty((1, 0), dtype=torch.int64, device=parameter.device)
    return torch.sparse_coo_tensor(index, rows, parameter.shape, check_invariants=False)
