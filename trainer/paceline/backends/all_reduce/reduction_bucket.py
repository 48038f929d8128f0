"""Gradients that are summed over the workers in one call: many dense ones in one buffer, or a sparse one by itself."""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from paceline._torch.tensors import copy_each, norm_each
from paceline.model.finite_gradients import surely_finite

HALVES = (torch.float16, torch.bfloat16)
EXACT = 1 << 24  # whole numbers up to this one are, in float32


class _Buffer:
    """Room for one gradient of each parameter, and at its end for one element each, and one for `common`."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        dtype = torch.float32 if parameters[0].dtype in HALVES else parameters[0].dtype
        sizes = [*(p.numel() for p in parameters), len(parameters), 1]
        self.flat = torch.zeros(sum(sizes), dtype=dtype, device=parameters[0].device)
        *pieces, self.presence, self.common = self.flat.split(sizes)
        self.views = [piece.view(p.shape) for piece, p in zip(pieces, parameters, strict=True)]
        self.targets = [*self.views, self.presence]


class ReductionBucket:
    """Dense gradients of one device and dtype, in one buffer.

    Halves are summed and divided in float32 and rounded once. At the buffer's end stands one element for each
    parameter: 1 from a worker that has a gradient for it. A parameter without a gradient on any worker keeps none;
    one with a gradient on some of them gets the mean, in which the others count as zeros.

    One that does not `add` sends zeros, and takes the mean of the others' gradients as they do. A bucket that `keeps`
    has a second buffer, so that the means of the last reduction are there until the next ends.

    `common` is a number that all workers should give alike: the mean of all tells whether they did.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], world_size: int) -> None:
        self.parameters, self.world_size = parameters, world_size
        self._divisor = world_size  # of the sum; 1 where that is the mean
        self._buffer = _Buffer(parameters)
        self._other: _Buffer | None = None  # once there are two
        self.keeps, self.adds = False, True
        self.means: torch.Tensor | None = None
        self.common: int | None = None
        self._ones = torch.ones_like(self._buffer.presence)
        self._gradients: list[torch.Tensor | None] = []
        self._work: Any = None
        self.watches = False  # whether to look for what is not finite
        self._own_norms: Sequence[tuple[int, torch.Tensor]] = ()  # with places; none where the means are finite

    @property
    def length(self) -> int:
        """Elements of its means."""
        return len(self._buffer.flat)

    def own_not_finite(self) -> int | None:
        """The place of the first parameter of which this worker's own gradient was not finite, when it was watched."""
        return next((place for place, norm in self._own_norms if not math.isfinite(norm)), None)

    def launch(self, group: Any) -> None:
        """Begin to sum the gradients as they now are. Raises RuntimeError when one is sparse."""
        if self.means is self._buffer.flat:
            self._buffer, self._other = self._other or _Buffer(self.parameters), self._buffer
        buffer, self._gradients = self._buffer, [p.grad for p in self.parameters]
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
        if self.common is not None:
            self.common %= EXACT // self.world_size  # so that the sum is exact
            buffer.common.fill_(self.common)
        if not self.adds:
            buffer.flat.zero_()
        self._divisor = self.world_size
        if buffer.flat.is_cpu and not self._divisor & (self._divisor - 1):
            buffer.flat.mul_(1 / self._divisor)  # of a power of two it is the same, and the buffer is in the cache here
            self._divisor = 1
        self._work = group.sum(buffer.flat)

    def wait(self) -> None:
        """Wait for the sum; on a GPU its stream waits, and not the caller."""
        self._work.wait()
        self._work = None

    def drain(self) -> None:
        """Wait until what was launched over a group that is broken has failed."""
        work, self._work = self._work, None
        if work is not None:
            with suppress(RuntimeError):
                work.wait()

    def take(self, means: torch.Tensor) -> None:
        """Take the means that others have, in place of a reduction."""
        self._gradients = [p.grad for p in self.parameters]
        self._buffer.flat.copy_(means)
        self._divisor, self.common = 1, None

    def differs(self) -> bool:
        """Whether other workers gave another `common` in the reduction whose means were written."""
        if self.common is None:
            return False
        return bool(abs(self._buffer.common.item() - self.common) > 0.5)  # a GPU divides by multiplying

    def write(self) -> list[int]:
        """Put the means into the gradients; gives the places of parameters that have none on any worker."""
        buffer, gradients, self._gradients = self._buffer, self._gradients, []
        if self._divisor != 1:
            buffer.flat.div_(self._divisor)
        self.means = buffer.flat if self.keeps else None
        present: list[Any] = [g for g in gradients if g is not None]
        if self.watches:
            self._own_norms = () if surely_finite(buffer.flat) or not self.adds else _norms(gradients)
        if len(present) == len(gradients):
            copy_each(present, buffer.views)
            return []
        # whoever lacks a gradient asks who has one; the others need not wait for their device
        nowhere = [i for i, share in enumerate(buffer.presence.tolist()) if share == 0]
        for i, gradient in enumerate(gradients):
            if gradient is not None:
                gradient.copy_(buffer.views[i])
            elif i not in nowhere:
                parameter = self.parameters[i]
                parameter.grad = torch.empty_like(parameter, requires_grad=False).copy_(buffer.views[i])
        return nowhere


class SparseBucket:
    """The sparse gradient of one parameter. Who has none adds nothing."""

    def __init__(self, parameter: torch.Tensor, world_size: int) -> None:
        self.parameters, self.world_size = [parameter], world_size
        self._sum: Any = None
        self._work: Any = None
        self.watches = self.keeps = False
        self.adds = True  # always: a ring with sparse gradients is not made anew
        self.means: torch.Tensor | None = None  # none are kept
        self.common: int | None = None  # not compared
        self.length = 0
        self._own: torch.Tensor | None = None

    def own_not_finite(self) -> int | None:
        """0 when this worker's own gradient was not finite, and it was watched."""
        return None if self._own is None or math.isfinite(self._own) else 0

    def launch(self, group: Any) -> None:
        """Begin to sum the gradients as they now are."""
        parameter = self.parameters[0]
        gradient = parameter.grad
        if gradient is None:
            self._sum = _no_rows(parameter)
        else:
            self._sum = gradient.clone() if gradient.layout is torch.sparse_coo else gradient.to_sparse(1)
        self._sum = self._sum.coalesce()
        if self.watches:
            self._own = self._sum.values().norm()  # read only if the mean is not finite
        self._work = group.allreduce([self._sum])

    def wait(self) -> None:
        """Wait for the sum."""
        self._work.wait()
        self._work = None

    def drain(self) -> None:
        """Nothing is waited for: a ring with sparse gradients is not made anew."""

    def differs(self) -> bool:
        """Nobody can have joined such a ring."""
        return False

    def write(self) -> list[int]:
        """Make the mean the gradient; [0] when no worker has one."""
        parameter, mean, self._sum = self.parameters[0], self._sum.coalesce(), None
        if parameter.grad is None and mean.indices().shape[1] == 0:
            return [0]
        mean.values().div_(self.world_size)
        parameter.grad = mean if parameter.grad is None or parameter.grad.is_sparse else mean.to_dense()
        return []


def _norms(gradients: Sequence[torch.Tensor | None]) -> list[tuple[int, torch.Tensor]]:
    """Of those that there are, with their places. They are read only if a mean is not finite: no GPU waits."""
    present = [(place, g) for place, g in enumerate(gradients) if g is not None]
    if not present:
        return []
    dtype = torch.float32 if present[0][1].dtype in HALVES else None
    norms = norm_each([g for _, g in present], dtype)
    return [(place, norm) for (place, _), norm in zip(present, norms, strict=True)]


def _no_rows(parameter: torch.Tensor) -> torch.Tensor:
    """A sparse gradient as an embedding's backward makes them, one sparse dimension, without any row."""
    rows = torch.empty((0, *parameter.shape[1:]), dtype=parameter.dtype, device=parameter.device)
    index = torch.empty((1, 0), dtype=torch.int64, device=parameter.device)
    return torch.sparse_coo_tensor(index, rows, parameter.shape, check_invariants=False)


def fill(parameters: Sequence[torch.Tensor], world_size: int, most_bytes: int) -> Iterator[ReductionBucket]:
    """Dense parameters in buckets: from the last to the first, as backward makes their gradients.

    A bucket holds no more than `most_bytes`, or else a single parameter.
    """
    open_buckets: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for parameter in reversed(parameters):
        kind = parameter.device, parameter.dtype
        filled = open_buckets.setdefault(kind, [])
        if filled and sum(_nbytes(p) for p in filled) + _nbytes(parameter) > most_bytes:
            yield ReductionBucket(filled, world_size)
            filled = open_buckets[kind] = []
        filled.append(parameter)
    for rest in open_buckets.values():
        yield ReductionBucket(rest, world_size)


def _nbytes(parameter: torch.Tensor) -> int:
    return parameter.numel() * parameter.element_size()
