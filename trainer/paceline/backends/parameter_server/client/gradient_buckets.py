"""Watches gradients become ready, and has whole buckets sent while backward still runs.

A bucket that was sent early is a guess: clipping, unscaling or a further backward pass may change its gradients before
the step. Each gradient's identity, its version counter and a hash of its memory are kept with it and compared at the
step: not every writer raises the counter (GradScaler's kernel does not, nor who writes through `.grad.data`). Where one
gradient has changed, all are sent again before the push is committed, and from then on buckets wait for the step.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from xxhash import xxh3_64_intdigest

from paceline._torch.tensor_watcher import bits, samples
from paceline._torch.tensors import versions
from paceline.model.finite_gradients import first_not_finite
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import memory, memory_of
from paceline_core.buckets import Bucket, ShardPlan
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS

Place = tuple[int, int]  # shard, bucket
Send = Callable[[int, int, list[memoryview]], None]
Flat = Any  # a gradient in one dimension, in this machine's memory: numpy's array, which Python cuts faster; or torch's
ARRAYS = {torch.float32, torch.float64}
WATCHED_STEPS = 2  # in which gradients are watched even if nothing is sent early, to say what clipping means
log = logging.getLogger("paceline")


class Stamp:
    """Some gradients as they were. Holds them, so that no others can take their identity.

    `pieces` are their memory, where that is the processor's; else a few elements are read from the device, and a sum.
    """

    def __init__(self, gradients: Sequence[torch.Tensor | None], pieces: Sequence[memoryview] | None) -> None:
        self._gradients = gradients
        self._versions = versions(gradients)
        self._addresses = _addresses(gradients)
        self._pieces, self._hashes = pieces, [xxh3_64_intdigest(piece) for piece in pieces or ()]
        self._elements = _some_elements(gradients) if pieces is None else []

    def same(self, gradients: Sequence[torch.Tensor | None]) -> bool:
        """Whether they are these, unchanged."""
        if any(now is not before for before, now in zip(self._gradients, gradients, strict=True)):
            return False
        if versions(gradients) != self._versions:
            return False
        if _addresses(gradients) != self._addresses:  # `.grad.data` was set: the tensor is the same
            return False
        if self._pieces is not None:
            return [xxh3_64_intdigest(piece) for piece in self._pieces] == self._hashes
        return all(torch.equal(a, b) for a, b in zip(self._elements, _some_elements(gradients), strict=True))


class Finished(NamedTuple):
    """A step's gradients: numbers of the parameters without one, and of the first whose gradient is not finite.

    With `late` the servers would reject them, and not all were sent.
    """

    absent: list[int]
    not_finite: int | None
    late: bool


class GradientBuckets:
    """The gradients of this worker, cut into the buckets of the plan."""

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
        self._checks = checks  # whether they are finite
        self._is_late = is_late  # whether the servers have said that this step's gradients come too late
        self._parameters, self._signature, self._send, self._on_ready = parameters, signature, send, on_ready
        self._buckets = {(s.ordinal, b.index): b for s in plan for b in s.buckets}
        self._members = {place: sorted({c.parameter for c in b.slices}) for place, b in self._buckets.items()}
        self._places: list[list[Place]] = [[] for _ in parameters]
        for place, members in self._members.items():
            for index in members:
                self._places[index].append(place)
        largest = max((b.nbytes for b in self._buckets.values()), default=0)
        self._zeros = memoryview(bytes(largest))
        self.overlap, self.paused = overlap, False
        self.repeats = False  # a step that was made before: nothing of it is sent
        self._steps, self._said = 0, not is_merged  # with others' gradients: else clipping means what it always does
        self._reset()
        for index, parameter in enumerate(parameters):
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(self._hook(index))

    def finish(self, rewritten: bool = False) -> Finished:
        """Send what is not there yet as it now is.

        `rewritten`: somebody is known to have changed them, as GradScaler.unscale_, even if nothing shows it.
        """
        self._flat.clear()  # copies made early may be of gradients that have changed
        changed = any(not stamp.same(self._of(place)) for place, stamp in self._stamps.items())
        if changed and any(not it.same(self._of(place)) for place, it in {**self._stamps, **self._later}.items()):
            self._say_what_clipping_means()
        if changed := changed or rewritten:
            self.overlap = False
        missing = [place for place in self._buckets if changed or place not in self._sent]
        late = bool(missing) and self._is_late()
        for place in missing:
            slices = self._slices(self._buckets[place])
            self._examine(place, slices)
            if not late:
                self._send(*place, self._pieces(self._buckets[place], slices))
        odd = min((parameter for parameter in self._not_finite.values() if parameter is not None), default=None)
        self._steps += 1
        self._reset()
        return Finished([i for i, parameter in enumerate(self._parameters) if parameter.grad is None], odd, late)

    def _reset(self) -> None:
        self._stamps: dict[Place, Stamp] = {}
        self._later: dict[Place, Stamp] = {}  # of those that a further backward pass has changed, as it left them
        self._sent: set[Place] = set()
        self._not_finite: dict[Place, int | None] = {}  # of what was sent last: the first such parameter
        self._left = {place: len(members) for place, members in self._members.items()}
        self._flat: dict[int, torch.Tensor] = {}

    def _hook(self, index: int) -> Callable[[torch.Tensor], None]:
        def ready(gradient_of: torch.Tensor) -> None:
            self._on_ready(gradient_of)
            if self.paused or self.repeats or not (self.overlap or self._steps < WATCHED_STEPS):
                return
            self._flat.pop(index, None)
            for place in self._places[index]:
                self._left[place] -= 1
                if self._left[place] == 0:
                    self._complete(place)
                elif self._left[place] < 0:
                    self._later[place] = Stamp(self._of(place), None)

        return ready

    def _complete(self, place: Place) -> None:
        if self._is_late():
            return
        gradients, bucket = self._of(place), self._buckets[place]
        slices = self._slices(bucket)
        pieces = self._pieces(bucket, slices)
        own = self._flat.keys().isdisjoint(self._members[place])  # the pieces are the gradients' memory, and no copy
        self._stamps[place] = Stamp(gradients, pieces if own else None)
        if self.overlap:
            self._sent.add(place)
            self._examine(place, slices)
            self._send(*place, pieces)

    def _examine(self, place: Place, slices: list[Flat | None]) -> None:
        """Look whether they are finite, before they are sent: a thread that sends would keep this one from running."""
        if self._checks:
            odd = first_not_finite(slices)
            self._not_finite[place] = None if odd is None else self._buckets[place].slices[odd].parameter

    def _of(self, place: Place) -> list[torch.Tensor | None]:
        return [self._parameters[index].grad for index in self._members[place]]

    def _say_what_clipping_means(self) -> None:
        if self._said:
            return
        self._said = True
        log.warning(
            "gradients were changed between backward() and step(): on a parameter server clipping is done by each "
            "worker to its own gradient, before the mean is taken; to clip the mean, as one process does, set "
            "gradients.maxNorm in the file instead (docs/scripts.md)"
        )

    def _slices(self, bucket: Bucket) -> list[Flat | None]:
        """The bucket's gradients, flat and in this machine's memory."""
        flats = [(self._flattened(cut.parameter), cut) for cut in bucket.slices]
        return [None if flat is None else flat[cut.start : cut.stop] for flat, cut in flats]

    def _pieces(self, bucket: Bucket, slices: list[Flat | None]) -> list[memoryview]:
        """The bucket's bytes, straight from the gradients' memory, with zeros between and for what is absent."""
        out: list[memoryview] = []
        end = 0
        for cut, held in zip(bucket.slices, slices, strict=True):
            if cut.offset > end:
                out.append(self._zeros[: cut.offset - end])
            size = (cut.stop - cut.start) * self._parameters[cut.parameter].element_size()
            if isinstance(held, numpy.ndarray):
                out.append(memory_of(held))
            else:
                out.append(self._zeros[:size] if held is None else memory(held))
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
                f"the gradient of {name} is sparse: on a parameter server only dense ones can be sent; leave out "
                f"sparse=True, or use topology {WITHOUT_SERVERS}"
            )
        if gradient.is_cpu and gradient.is_contiguous() and gradient.dtype is parameter.dtype:
            own = gradient.detach()
            return own.numpy().reshape(-1) if own.dtype in ARRAYS else own.view(-1)
        if index not in self._flat:  # another device or layout: one copy for all its slices
            self._flat[index] = gradient.detach().to("cpu", parameter.dtype).contiguous().view(-1)
        return self._flat[index]


def _addresses(gradients: Sequence[torch.Tensor | None]) -> list[int]:
    return [0 if g is None or g.layout is not torch.strided else g.data_ptr() for g in gradients]


def _some_elements(gradients: Sequence[torch.Tensor | None]) -> list[torch.Tensor]:
    """A few elements of the gradients, and the sum of all as whole numbers; one tensor for each device."""
    by_device: dict[torch.device, list[torch.Tensor]] = {}
    for gradient in gradients:
        if gradient is not None and gradient.layout is torch.strided:
            some = samples(gradient)
            parts = by_device.setdefault(gradient.device, [])
            parts += [bits(gradient).clone() if some is None else some, bits(gradient).sum().reshape(1)]
    return [torch.cat([p.reshape(-1) for p in parts]) for parts in by_device.values()]
