"""Send each bucket of gradients as soon as it is complete, while the backward pass still runs.

An early bucket is speculative: clipping, unscaling or another backward pass may change its gradients before the step.
Their identity, version counter and a hash of their memory are therefore compared at the step; the counter alone misses
GradScaler's kernel and writes through `.grad.data`. If one has changed, all buckets are sent again before the commit,
and later steps send nothing early. Gradients on an accelerator are copied and checked by DeviceGradients.

The hash is xxhash, which is faster than CRC32 and more reliable than a sum.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from xxhash import xxh3_64_intdigest

from paceline.base._torch.device import is_capturing
from paceline.base._torch.tensors import versions
from paceline.base.terminal import script_warnings
from paceline.training.backends.parameter_server.client.device_gradients import DeviceGradients, fingerprint
from paceline.training.model.finite_gradients import first_not_finite
from paceline.training.model.signature import Signature
from paceline.training.model.tensor_bytes import memory, memory_of
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS
from paceline_core.updates.buckets import Bucket, ShardPlan

BucketKey = tuple[int, int]  # Shard and bucket.
# Takes the shard, the bucket, its bytes, and the device events after which those are readable.
Send = Callable[[int, int, list[memoryview], Sequence[Any]], None]
Flat = Any  # A flat gradient on the CPU: a tensor, or a NumPy array, which is faster to slice.
ARRAYS = {torch.float32, torch.float64}
WATCHED_STEPS = 2  # Steps that are checked for clipping, in order to warn about it, even if nothing is sent early.


class GradientStamp:
    """A fingerprint of some gradients, which shows later whether they have changed.

    It holds references to them, so that no other tensor can reuse their identity.

    `pieces` is their own memory, if they are contiguous. Values are compared only for gradients on the CPU.
    """

    def __init__(self, gradients: Sequence[torch.Tensor | None], pieces: Sequence[memoryview] | None) -> None:
        self._gradients = gradients
        self._versions = versions(gradients)
        self._addresses = _addresses(gradients)
        self._pieces = pieces
        self._hashes = [xxh3_64_intdigest(piece) for piece in pieces or ()]
        self._fingerprints = _fingerprints(gradients) if pieces is None else []

    def is_untouched(self, gradients: Sequence[torch.Tensor | None]) -> bool:
        """Return True if these are the same tensors, with the same addresses and version counters.

        A GradScaler's unscaling does not increment the counters, and so goes unnoticed.
        """
        if any(now is not before for before, now in zip(self._gradients, gradients, strict=True)):
            return False
        # The addresses differ if the script has assigned `.grad.data`.
        return versions(gradients) == self._versions and _addresses(gradients) == self._addresses

    def same(self, gradients: Sequence[torch.Tensor | None]) -> bool:
        """Return True if these are the same tensors with the same values."""
        if not self.is_untouched(gradients):
            return False
        if self._pieces is not None:
            return [xxh3_64_intdigest(piece) for piece in self._pieces] == self._hashes
        return all(torch.equal(a, b) for a, b in zip(self._fingerprints, _fingerprints(gradients), strict=True))


class Finished(NamedTuple):
    """The indices of a step's parameters without a gradient, and of the first with a non-finite one.

    If the step is `late`, the servers would reject it, and not all buckets were sent.
    """

    absent: list[int]
    not_finite: int | None
    late: bool


class GradientBuckets:
    """This worker's gradients, divided into the plan's buckets.

    Autograd's threads, one for each device, queue buckets during backward(). The training thread calls `finish`
    afterwards.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        signature: Signature,
        plan: Sequence[ShardPlan],
        send: Send,
        on_ready: Callable[[torch.Tensor], None],
        overlap: bool,
        checks: bool,
        is_late: Callable[[], bool],
        is_merged: bool,
    ) -> None:
        self._checks = checks  # Check that gradients are finite.
        self._is_late = is_late  # Returns True if the servers have announced that this step will be too stale.
        self._parameters = parameters
        self._signature = signature
        self._send = send
        self._on_ready = on_ready
        self._buckets = {(s.ordinal, b.index): b for s in plan for b in s.buckets}
        self._members = {key: sorted({c.parameter for c in b.slices}) for key, b in self._buckets.items()}
        self._keys: list[list[BucketKey]] = [[] for _ in parameters]
        for key, members in self._members.items():
            for index in members:
                self._keys[index].append(key)
        largest = max((b.nbytes for b in self._buckets.values()), default=0)
        self._zeros = memoryview(bytes(largest))
        self._device = DeviceGradients(parameters)
        self._lock = threading.Lock()  # Autograd runs the hooks of each device in another thread.
        self.overlap = overlap
        self._is_paused = False
        self.is_replaying = False  # The step is replayed, so nothing is sent.
        # Clipping needs a warning only if gradients are averaged with those of other workers.
        self._steps = 0
        self._warned = not is_merged
        self._reset()
        for index, parameter in enumerate(parameters):
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(self._hook(index))

    def pause(self, is_paused: bool) -> None:
        """Start or stop accumulating gradients without sending them."""
        self._is_paused = is_paused

    def set_replaying(self, is_replaying: bool) -> None:
        """Set whether steps are being replayed. The gradients of replayed steps do not count."""
        self.is_replaying = is_replaying

    def finish(self, was_unscaled: bool = False) -> Finished:
        """Send the buckets that are unsent or have changed, as all have if a GradScaler has unscaled them."""
        self._flat.clear()  # Early copies may be outdated.
        checked = self._device.check(self._checks)
        changed = any(not stamp.same(self._of(key)) for key, stamp in self._stamps.items())
        latest = {**self._stamps, **self._later} if changed else {}
        if was_unscaled:
            was_clipped = not all(stamp.is_untouched(self._of(key)) for key, stamp in latest.items())
        else:
            was_clipped = checked.has_changed or not all(stamp.same(self._of(key)) for key, stamp in latest.items())
        if was_clipped and not self._was_captured:
            self._warn_of_clipping()
        if changed := changed or checked.has_changed or was_unscaled or self._was_captured:
            self.overlap = False
            self._device.forget_all()
        missing = [key for key in self._buckets if changed or key not in self._sent]
        late = bool(missing) and self._is_late()
        for key in missing:
            slices = self._slices(self._buckets[key])
            self._examine(key, slices)
            if not late:
                self._release(key, slices)
        on_host = [parameter for parameter in self._not_finite.values() if parameter is not None]
        not_finite = min(on_host + checked.not_finite, default=None)
        self._steps += 1
        self._reset()
        return Finished([i for i, parameter in enumerate(self._parameters) if parameter.grad is None], not_finite, late)

    def _reset(self) -> None:
        self._stamps: dict[BucketKey, GradientStamp] = {}
        self._later: dict[BucketKey, GradientStamp] = {}  # Taken after another backward pass has changed a bucket.
        self._sent: set[BucketKey] = set()
        self._was_captured = False  # A graph has captured a backward pass, whose replays run no hooks.
        # Per bucket, the first parameter with a non-finite gradient on the CPU.
        self._not_finite: dict[BucketKey, int | None] = {}
        self._missing = {key: len(members) for key, members in self._members.items()}
        self._flat: dict[int, torch.Tensor] = {}
        self._device.forget_all()

    def _hook(self, index: int) -> Callable[[torch.Tensor], None]:
        def ready(gradient_of: torch.Tensor) -> None:
            self._on_ready(gradient_of)
            if not gradient_of.is_cpu and is_capturing(gradient_of.device):
                self._was_captured = True
                return
            if self._is_paused or self.is_replaying or not (self.overlap or self._steps < WATCHED_STEPS):
                return
            with self._lock:
                self._flat.pop(index, None)
                if not gradient_of.is_cpu:
                    self._device.forget(index)
                for key in self._keys[index]:
                    self._missing[key] -= 1
                    if self._missing[key] == 0:
                        self._complete(key)
                    elif self._missing[key] < 0:
                        self._later[key] = GradientStamp(self._of(key), None)
                        self._device.remember([index])

        return ready

    def _complete(self, key: BucketKey) -> None:
        if self._is_late():
            return
        gradients = self._of(key)
        bucket = self._buckets[key]
        slices = self._slices(bucket)
        is_on_device = not all(map(_is_on_host, gradients)) and self._device.remember(self._members[key])
        own = not is_on_device and self._flat.keys().isdisjoint(self._members[key])  # The pieces are their own memory.
        pieces = self._pieces(bucket, slices) if own else None
        self._stamps[key] = GradientStamp(gradients, pieces)
        if self.overlap:
            self._sent.add(key)
            self._examine(key, slices)
            self._release(key, slices, pieces)

    def _release(self, key: BucketKey, slices: list[Flat | None], pieces: list[memoryview] | None = None) -> None:
        """Send a bucket of this worker's gradients. `pieces` are its bytes, if the caller has them already."""
        pieces = pieces or self._pieces(self._buckets[key], slices)
        self._send(*key, pieces, self._device.transfers)

    def _examine(self, key: BucketKey, slices: list[Flat | None]) -> None:
        """Record a bucket's first non-finite gradient, if any.

        Sending would compete for the GIL, so this is done first.
        """
        if self._checks:
            not_finite = first_not_finite(slices)
            self._not_finite[key] = None if not_finite is None else self._buckets[key].slices[not_finite].parameter

    def _of(self, key: BucketKey) -> list[torch.Tensor | None]:
        return [self._parameters[index].grad for index in self._members[key]]

    def _warn_of_clipping(self) -> None:
        if self._warned:
            return
        self._warned = True
        script_warnings.warn(
            "gradients were changed between backward() and step(): with parameter servers, each worker scales or "
            "clips its own gradient before averaging; to clip the mean, as a single process would, call "
            "clip_grad_norm_ or set gradients.maxNorm (docs/scripts.md)"
        )

    def _slices(self, bucket: Bucket) -> list[Flat | None]:
        """Return the bucket's gradient slices, with None for those that are missing or on a device."""
        flats = [(self._flattened(cut.parameter), cut) for cut in bucket.slices]
        return [None if flat is None else flat[cut.start : cut.stop] for flat, cut in flats]

    def _pieces(self, bucket: Bucket, slices: list[Flat | None]) -> list[memoryview]:
        """Return the bucket's bytes, with zeros for padding and for missing gradients. This starts device transfers."""
        out: list[memoryview] = []
        end = 0
        for cut, values in zip(bucket.slices, slices, strict=True):
            if cut.offset > end:
                out.append(self._zeros[: cut.offset - end])
            size = (cut.stop - cut.start) * self._parameters[cut.parameter].element_size()
            if isinstance(values, numpy.ndarray):
                out.append(memory_of(values))
            elif values is not None:
                out.append(memory(values))
            elif (copy := self._device.on_host(cut.parameter)) is not None:
                out.append(memory(copy[cut.start : cut.stop]))
            else:
                out.append(self._zeros[:size])
            end = cut.offset + size
        if bucket.nbytes > end:
            out.append(self._zeros[: bucket.nbytes - end])
        return out

    def _flattened(self, index: int) -> Flat | None:
        parameter = self._parameters[index]
        gradient = parameter.grad
        if gradient is None:
            return None
        if gradient.layout is not torch.strided:
            name = self._signature.parameters[index].name
            raise UsageError(
                f"the gradient of {name} is sparse, but it is not the weight of an Embedding or EmbeddingBag with "
                f"sparse=True in the distributed model; make it one, or use topology {WITHOUT_SERVERS}"
            )
        if not gradient.is_cpu:
            return None
        if gradient.is_contiguous() and gradient.dtype is parameter.dtype:
            own = gradient.detach()
            return own.numpy().reshape(-1) if own.dtype in ARRAYS else own.view(-1)
        if index not in self._flat:  # It has another dtype or layout, so copy it once for all its slices.
            self._flat[index] = gradient.detach().to(parameter.dtype).contiguous().view(-1)
        return self._flat[index]


def _addresses(gradients: Sequence[torch.Tensor | None]) -> list[int]:
    return [0 if g is None or g.layout is not torch.strided else g.data_ptr() for g in gradients]


def _is_on_host(gradient: torch.Tensor | None) -> bool:
    return gradient is None or gradient.is_cpu


def _fingerprints(gradients: Sequence[torch.Tensor | None]) -> list[torch.Tensor]:
    return [fingerprint(g) for g in gradients if g is not None and g.is_cpu and g.layout is torch.strided]
