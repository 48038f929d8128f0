"""One shard's tensors: its parameter slices, their optimizer and a gradient buffer for each worker.

Gradients are summed in worker order, divided by their count and applied with the user's optimizer class. This is done
bucket by bucket, so that a bucket is still in the CPU cache for the next pass. Each parameter slice is a separate
tensor, so every kernel sees what it would see in a single process.

Connections read and write host memory only. With an accelerator, that memory is pinned, each bucket of gradients is
uploaded to be averaged, and each updated bucket is copied back. The optimizer's state stays on the accelerator.

The update cannot overlap with the backward pass, because the script may still change its gradients.
"""

import math
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from paceline.base._torch.device import has_streams, host_buffer, host_buffers
from paceline.base._torch.tensors import multiply_each
from paceline.training.backends.parameter_server.messages import PodWorker
from paceline.training.backends.parameter_server.row_codec import RowPush
from paceline.training.backends.parameter_server.server.bucket_pool import BucketPool
from paceline.training.backends.parameter_server.server.resources import CPU
from paceline.training.model import optimizer_state, optimizers
from paceline.training.model.finite_gradients import HALVES, all_finite, first_not_finite
from paceline.training.model.signature import Signature
from paceline.training.model.tensor_bytes import Bytes
from paceline_core.updates.buckets import Bucket, Slice


@dataclass
class Push:
    """The metadata of one push, from the worker's COMMIT. The gradients are in the worker's buffer."""

    absent: frozenset[int] = frozenset()  # Parameters that received no gradient.
    settings: Sequence[Mapping[str, Any]] = ()  # For each parameter group, including the learning rate.
    step: int = 0
    incarnation: int = 0  # The worker's incarnation.
    unscale: float = 1.0  # Multiplies the gradients: 1 / the GradScaler's scale.
    max_norm: float = math.inf  # The script's clipping limit for the mean gradient.
    found_inf: bool = False  # A GradScaler found an infinite gradient, so the update is skipped.
    not_finite: int | None = None  # The first parameter with a non-finite gradient. The update is skipped.
    changed: frozenset[int] = frozenset()  # Parameters that the script may have changed since the last reply.
    certain: frozenset[int] = frozenset()  # The subset of `changed` that it has certainly changed.
    values: dict[int, Bytes] = field(default_factory=dict)  # The values of the changed parameters, by bucket.
    loaded: bool = False  # The script has loaded an optimizer state.
    state: bytes = b""  # The loaded optimizer state.
    touched: frozenset[int] = frozenset()  # Untrained tensors that changed on a non-authoritative worker.
    version: int = 0  # The parameter version that the worker had.
    weight: float = 1.0  # The gradient's relative weight in the mean.
    rows: RowPush | None = None  # The gradients of embedding tables.
    changed_tables: frozenset[int] = frozenset()  # Tables that the script has changed.
    changed_rows: Sequence[RowPush] = ()  # Their new rows, from the lowest worker.
    pod: Sequence[PodWorker] = ()  # The workers whose mean this is, if their pod has averaged their gradients.
    arrived: float = field(default_factory=time.monotonic)

    @property
    def applicable(self) -> bool:
        """Return True if the push can be used in an update."""
        return not self.found_inf and self.not_finite is None


class Shard:
    """One parameter server's tensors for one optimizer group.

    Connection threads fill the workers' buffers and send replies. Only the executor thread and its pool update the
    parameters and the optimizer state.
    """

    def __init__(
        self,
        signature: Signature,
        ordinal: int,
        shards: int,
        bucket_bytes: int,
        allowed: Sequence[str] = (),
        device: torch.device = CPU,
        threads: int = 1,
    ) -> None:
        self.signature = signature
        self.ordinal = ordinal
        self._allowed = allowed
        self.buckets = signature.plan(shards, bucket_bytes)[ordinal].buckets
        self.device = device
        self._is_on_cpu = device == CPU
        self.pool = BucketPool(self.buckets, threads, device)
        self.parameters = self.whole_memory()  # On the host. They are always current.
        self._updated = self.parameters  # The memory that the optimizers update.
        if not self._is_on_cpu:
            self._updated = [
                Bytes(b, signature.parameters, torch.zeros(b.nbytes, dtype=torch.uint8, device=device))
                for b in self.buckets
            ]
        self._uploaded: set[int] = set()  # The buckets in which that memory equals `parameters`.
        self.leaves = [[torch.nn.Parameter(s) for s in b.slices] for b in self._updated]
        self._make_optimizers()
        self._without_norm = frozenset[int]()  # Parameters that gradients.maxNorm neither counts nor scales.
        self._gradients: dict[int, list[Bytes]] = {}
        self._lock = threading.Lock()

    def exempt_from_clipping(self, parameters: Iterable[int]) -> None:
        """Have gradients.maxNorm neither count nor scale these parameters."""
        self._without_norm = frozenset(parameters)

    def gradients(self, worker: int) -> list[Bytes]:
        """Return the worker's buffer, which holds first its incoming gradients and then its copy of the parameters."""
        with self._lock:  # A worker's connections may call this concurrently.
            if worker not in self._gradients:
                self._gradients[worker] = self.whole_memory()
            return self._gradients[worker]

    def release(self, worker: int) -> None:
        """Free a worker's buffer."""
        with self._lock:
            self._gradients.pop(worker, None)

    def memory(self, index: int) -> Bytes:
        """Allocate host memory for one bucket."""
        bucket = self.buckets[index]
        return Bytes(bucket, self.signature.parameters, host_buffer(bucket.nbytes, torch.uint8, self.device).zero_())

    def whole_memory(self) -> list[Bytes]:
        """Allocate host memory for all buckets."""
        buffers = zip(self.buckets, host_buffers([b.nbytes for b in self.buckets], self.device), strict=True)
        return [Bytes(bucket, self.signature.parameters, raw.zero_()) for bucket, raw in buffers]

    def received(self, worker: int, index: int) -> Bytes:
        """Return one bucket of a worker's gradients on the shard's device. Averaging may overwrite it."""
        return self.gradients(worker)[index].to(self.device)

    def average(self, index: int, pushes: Mapping[int, Push]) -> None:
        """Set one bucket's gradient to the mean of the workers' gradients.

        As in a single process, a parameter without any gradient is left unchanged, and so is its optimizer state.
        """
        workers = sorted(pushes)
        buffers = [self.received(worker, index) for worker in workers]
        if self._average_whole(index, [pushes[w] for w in workers], buffers):
            return
        for position, (cut, leaf) in enumerate(zip(self.buckets[index].slices, self.leaves[index], strict=True)):
            parts = [
                (buffer.slices[position], pushes[w].unscale)
                for w, buffer in zip(workers, buffers, strict=True)
                if cut.parameter not in pushes[w].absent
            ]
            leaf.grad = mean_of(parts, len(workers)) if parts else None

    def _average_whole(self, index: int, pushes: Sequence[Push], buffers: Sequence[Bytes]) -> bool:
        """Average a whole bucket at once, including its zero padding. Returns False if that is not possible.

        Every worker must have an unscaled gradient for each slice, in a single dtype that needs no wider sum.
        """
        values = [bucket.values for bucket in buffers if bucket.values is not None]
        if not values:
            return False
        total, *others = values
        if total.dtype.itemsize < 4 or any(p.absent or p.unscale != 1.0 for p in pushes):
            return False
        for other in others:
            total.add_(other)
        if len(buffers) & (len(buffers) - 1):
            total.div_(len(buffers))
        elif others:
            total.mul_(1 / len(buffers))  # This is exact for a power of two, and faster.
        for leaf, gradient in zip(self.leaves[index], buffers[0].slices, strict=True):
            leaf.grad = gradient
        return True

    def first_not_finite(self, batch: range, pushes: Mapping[int, Push]) -> tuple[int, int] | None:
        """Return the first result of `not_finite` for these buckets. If there is none, wait once for a device."""
        if not self._is_on_cpu:
            gradients = [leaf.grad for index in batch for leaf in self.leaves[index] if leaf.grad is not None]
            if all_finite(gradients):
                return None
        return next(filter(None, (self.not_finite(index, pushes) for index in batch)), None)

    def not_finite(self, index: int, pushes: Mapping[int, Push]) -> tuple[int, int] | None:
        """Return the worker and parameter that made a freshly averaged bucket non-finite, or None.

        The mean may have overwritten the first worker's buffer, so that worker is blamed if no other is at fault.
        """
        first = min(pushes)
        whole = self.gradients(first)[index].values if self._is_on_cpu else None
        if whole is not None and whole.dtype not in HALVES and not pushes[first].absent and all_finite([whole]):
            return None  # Fast path: one check covers all slices.
        position = first_not_finite([leaf.grad for leaf in self.leaves[index]])
        if position is None:
            return None
        parameter = self.buckets[index].slices[position].parameter
        first, *others = (w for w in sorted(pushes) if parameter not in pushes[w].absent)
        culprit = first_not_finite([self.gradients(w)[index].slices[position] * pushes[w].unscale for w in others])
        return first if culprit is None else others[culprit], parameter

    def mean(self, index: int, worker: int) -> memoryview:
        """Copy a bucket's mean gradient into the buffer of `worker`, and return that buffer's bytes.

        The worker's own gradient must already have been summed, because it is overwritten.
        """
        buffer = self.gradients(worker)[index]
        for leaf, piece in zip(self.leaves[index], buffer.slices, strict=True):
            if leaf.grad is not None and leaf.grad.data_ptr() != piece.data_ptr():
                piece.copy_(leaf.grad)
        return buffer.view

    def without_gradient(self, index: int) -> list[int]:
        """Return the positions of a bucket's slices for which no worker had a gradient."""
        return [position for position, leaf in enumerate(self.leaves[index]) if leaf.grad is None]

    def take_mean(self, index: int, mean: Bytes, without: Collection[int]) -> None:
        """Set one bucket's gradient to `mean`, except for the slices at the positions in `without`."""
        for position, (leaf, piece) in enumerate(zip(self.leaves[index], mean.to(self.device).slices, strict=True)):
            leaf.grad = None if position in without else piece

    def squares(self) -> float:
        """Return the squared norm of the shard's gradient, summed bucket by bucket, with one wait for a device."""
        buckets = [self._normed(index) for index in range(len(self.buckets))]
        wide = {torch.float16: torch.float32, torch.bfloat16: torch.float32}
        norms = [torch.linalg.vector_norm(g, dtype=wide.get(g.dtype)) for gradients in buckets for g in gradients]
        values = iter(torch.stack(norms).tolist() if norms else ())
        return float(sum(sum(next(values) ** 2 for _ in gradients) for gradients in buckets))

    def step(self, index: int, settings: Sequence[Mapping[str, Any]], factor: float, scale: float = 1.0) -> None:
        """Update one bucket, within `pool.run`. `factor` multiplies the learning rate, and `scale` the gradient."""
        optimizer = self.optimizers[index]
        before = self._settings[index]
        for group in optimizer.param_groups:
            now = settings[group["index"]]
            known = before[group["index"]]
            group.update({key: value for key, value in now.items() if key not in known or value != known[key]})
            group["lr"] = now["lr"] * factor
        self._settings[index] = settings
        if scale != 1.0 and (gradients := self._normed(index)):
            multiply_each(gradients, scale)
        if not self._is_on_cpu and index not in self._uploaded:
            self._updated[index].raw.copy_(self.parameters[index].raw, non_blocking=True)
            self._uploaded.add(index)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        if not self._is_on_cpu:  # The pool waits for this and the uploads, before the workers' buffers are reused.
            self.parameters[index].raw.copy_(self._updated[index].raw, non_blocking=has_streams(self.device))

    def _normed(self, index: int) -> list[torch.Tensor]:
        """Return the gradients of one bucket that are subject to clipping."""
        groups = zip(self.buckets[index].slices, self.leaves[index], strict=True)
        return [leaf.grad for cut, leaf in groups if leaf.grad is not None and cut.parameter not in self._without_norm]

    def install(self, changed: frozenset[int], values: Mapping[int, Bytes]) -> None:
        """Overwrite the `changed` parameters with a script's values."""
        for index, bucket in values.items():
            self._uploaded.discard(index)
            targets = self.parameters[index].slices
            for cut, target, new in zip(self.buckets[index].slices, targets, bucket.slices, strict=True):
                if cut.parameter in changed:
                    target.copy_(new)

    def holds(self, changed: frozenset[int]) -> set[int]:
        """Return the buckets that contain slices of these parameters."""
        return {b.index for b in self.buckets if any(c.parameter in changed for c in b.slices)} if changed else set()

    def copy_for(self, worker: int, index: int) -> None:
        """Copy one bucket of the current parameters into the worker's buffer."""
        self.gradients(worker)[index].raw.copy_(self.parameters[index].raw)

    def state(self) -> dict[str, torch.Tensor]:
        """Return every parameter slice, keyed by `index:start`."""
        return {
            f"{cut.parameter}:{cut.start}": piece
            for bucket, memory in zip(self.buckets, self.parameters, strict=True)
            for cut, piece in zip(bucket.slices, memory.slices, strict=True)
        }

    def optimizer_state(self) -> bytes:
        """Return the serialized optimizer state of all slices."""
        return optimizer_state.pack(self.optimizer_states())

    def optimizer_states(self) -> Iterator[tuple[Slice, Mapping[str, Any]]]:
        """Yield each slice's optimizer state. The tensors are not copies: the next update changes them."""
        for bucket, leaves in zip(self.buckets, self.leaves, strict=True):
            for cut, leaf in zip(bucket.slices, leaves, strict=True):
                state = self.optimizers[bucket.index].state.get(leaf, {})
                yield cut, {**state, **self._counted(bucket, cut)}  # Even if the parameter has no state.

    def load_optimizer_state(self, data: bytes) -> None:
        """Load a serialized optimizer state. Slices that it omits get no state. Raises ProtocolError."""
        self.load_optimizer_states(optimizer_state.unpack(data))

    def load_optimizer_states(self, states: Mapping[tuple[int, int], dict[str, Any]]) -> None:
        """Load each slice's optimizer state, keyed by (parameter, start)."""
        self._make_optimizers()
        for bucket, leaves in zip(self.buckets, self.leaves, strict=True):
            for cut, leaf in zip(bucket.slices, leaves, strict=True):
                if state := states.get((cut.parameter, cut.start)):
                    own, counted = optimizer_state.split(state)
                    self.optimizers[bucket.index].state[leaf] = optimizer_state.on_device(own, self.device)
                    self._group(bucket, cut).update(counted)

    def _group(self, bucket: Bucket, cut: Slice) -> dict[str, Any]:
        number = self.signature.groups[cut.parameter]
        return next(group for group in self.optimizers[bucket.index].param_groups if group["index"] == number)

    def _counted(self, bucket: Bucket, cut: Slice) -> dict[str, Any]:
        """Return the counters, such as steps, that a custom optimizer keeps in a parameter group.

        Only servers have them.
        """
        if self.signature.optimizer in optimizers.OPTIMIZERS:
            return {}
        group = self._group(bucket, cut)
        settings = self._settings[bucket.index][self.signature.groups[cut.parameter]]
        numbers = {
            key: value for key, value in group.items() if isinstance(value, int | float) and key not in ("index", "lr")
        }
        return {optimizer_state.OF_GROUP + key: value for key, value in numbers.items() if value != settings.get(key)}

    def _make_optimizers(self) -> None:
        self.optimizers = [self._optimizer(b, leaves) for b, leaves in zip(self.buckets, self.leaves, strict=True)]
        self._settings: list[Sequence[Mapping[str, Any]]] = [self.signature.settings] * len(self.optimizers)

    def _optimizer(self, bucket: Bucket, leaves: Sequence[torch.nn.Parameter]) -> torch.optim.Optimizer:
        groups: dict[int, list[torch.nn.Parameter]] = {}
        for cut, leaf in zip(bucket.slices, leaves, strict=True):
            groups.setdefault(self.signature.groups[cut.parameter], []).append(leaf)
        settings = self.signature.settings
        return optimizers.build(
            self.signature.optimizer,
            [{**settings[i], "params": leaves, "index": i} for i, leaves in groups.items()],
            self._allowed,
        )


def mean_of(parts: list[tuple[torch.Tensor, float]], count: int) -> torch.Tensor:
    """Return the mean of (gradient, factor) parts in worker order. Half precision sums in float32 and rounds once."""
    first, unscale = parts[0]
    wide = first.dtype.itemsize < 4 and len(parts) > 1
    total = first.float() if wide else first
    if unscale != 1.0:
        total.mul_(unscale)
    for part, factor in parts[1:]:
        summand = part.float() if wide else part
        total.add_(summand if factor == 1.0 else summand * factor)
    if count > 1:
        total.div_(count)
    return total.to(first.dtype) if wide else total
