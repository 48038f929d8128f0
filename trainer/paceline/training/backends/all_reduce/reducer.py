"""Average gradients over the workers with parameter hooks, so that each gradient is the mean when backward() returns.

A bucket is sent as soon as all its gradients are ready, while the backward pass continues. The end of the pass sends
the rest, waits, and writes the means back. Every worker sends buckets in the same order, even if it uses other layers.
With several optimizers on an accelerator, nothing is sent early; reduction_order.py explains why.

In a ring that can be rebuilt, no gradient changes until all buckets are complete. So an interrupted reduction can be
repeated, or its means can be taken from a worker that completed it. Otherwise gradients are reduced in place where that
saves memory; `BucketPolicy` decides.

A worker's gradient is always the common part plus its own contribution since the last reduction. Averaging is therefore
correct after several backward passes, after no_sync(), and for gradients that are set by hand.

A CUDA graph holds the reduction if it is captured outside no_sync(). Its replays run no hooks, so the step reduces in
any case.

A wrapper around the model would miss calls such as `model.loss(x)` and layers that are unfrozen later, and would break
`isinstance`. Each bucket flags which parameters have gradients, so there is no `find_unused_parameters`.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch

from paceline.base._torch import autograd, compat
from paceline.base._torch.device import is_capturing
from paceline.base.terminal import script_warnings
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy, DenseBucket
from paceline.training.backends.all_reduce.reduction_bucket import ReductionBucket, SparseBucket
from paceline.training.backends.all_reduce.reduction_order import ReductionOrder
from paceline.training.backends.all_reduce.streamed_buckets import InPlaceBucket
from paceline.training.backends.all_reduce.view_bucket import ViewBucket, fix_addresses, has_fixed_address
from paceline.training.control.own_process import OwnProcess
from paceline_core.errors import PeerLost, UsageError

AUTOGRAD_APIS = (autograd.QUEUE_CALLBACK, autograd.CURRENT_NODE, autograd.WILL_EXECUTE)

OTHER_SETTINGS = (
    "since a worker was replaced, the workers have different learning rates or other optimizer or GradScaler "
    "settings; register the object that sets them, for example with paceline.state(scheduler=scheduler)"
)

FAILED = (
    "a backward pass failed after some of its gradients were sent to the other workers; to continue after such an "
    "error, for example out of memory, set gradients.overlap to false"
)
NOT_CAPTURED = (
    "the averaging of gradients cannot be captured in a graph, because {}; use torch.cuda.make_graphed_callables, or "
    "capture within paceline.no_sync(), which leaves the averaging to optimizer.step()"
)
CAPTURED_EARLY = (
    "no backward pass has run since paceline.distribute(), so gradients are averaged only in optimizer.step(), and "
    "clipping or a GradScaler would see this worker's own; if a CUDA graph computes them, capture it after distribute()"
)


class WaitListener(Protocol):
    """A listener for when gradients are ready, and when this worker starts and stops waiting for the others."""

    gradient_ready: Callable[[torch.Tensor], None]

    def begin(self) -> None:
        """Start the wait, as of the moment when the last gradient was ready."""

    def end(self) -> None:
        """End the wait."""


class Reducer:
    """The all-reduce of one optimizer's gradients. `passes` counts the reductions so far.

    `order` is shared by all reducers of a worker, if their collectives must start in one order.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        names: Sequence[str],
        sparse: set[torch.Tensor],
        group: Any,
        waits: WaitListener,
        policy: BucketPolicy,
        overlap: bool,
        order: ReductionOrder | None = None,
    ) -> None:
        for name in AUTOGRAD_APIS:
            compat.required(name, autograd.FEATURE)
        self._parameters: list[torch.Tensor] = []
        self._names: list[str] = []
        self._sparse = sparse
        self._group = group
        self._waits = waits
        self._own = OwnProcess()
        self._policy = policy
        self._overlap = overlap
        self._order = order
        self.passes = 0
        self._is_paused = False
        self._started_with: Any = None  # The autograd node of the model's output, during a backward pass.
        self._watches = self._keeps = False
        self._count = group.size()
        self._adds = True
        self._first = True  # No reduction has completed in this process.
        self._reached = 0  # The reductions that other workers have completed, which are skipped here.
        self._received: Sequence[torch.Tensor] | None = None  # The means of the last of those.
        self._pending = False  # There are gradients that have not been reduced.
        self._queued = False  # The end of this backward pass will reduce.
        # A weak reference to that callback, which dies if the pass fails.
        self._end: Callable[[], object] = lambda: None
        self._notes_each = False  # Time every gradient, and not only each bucket's last.
        self._next = 0  # The first unsent bucket.
        self._without: list[torch.Tensor] = []  # The parameters without a gradient on any worker.
        self.add(parameters, names)
        if order is not None:
            order.add(self.reduce, group)

    @property
    def has_sparse(self) -> bool:
        """Return True if some gradients are sparse."""
        return bool(self._sparse)

    @property
    def has_gradients(self) -> bool:
        """Return True if there are gradients that have not been reduced."""
        return self._pending

    def add(self, parameters: Sequence[torch.Tensor], names: Sequence[str]) -> None:
        """Include these parameters from the next reduction on. Do not call this during a backward pass."""
        for index, parameter in enumerate(parameters, len(self._parameters)):
            _register(parameter, self._hook(index))
        fix_addresses(parameters)
        self._parameters += parameters
        self._names += names
        self._plan()

    def expect(self) -> None:
        """Make sure that the backward pass ends with a reduction, even if it is nested or reaches no parameter."""
        self._forget_failed()
        if not self._queued and not self._is_paused:
            self._started_with = autograd.current_node()
            self._queue()

    def settle(self, since: int) -> int:
        """Finish reducing the gradients before a step, and return `passes`.

        `since` is the value of `passes` at the previous step. If no reduction has run since then, one runs now.

        Raises UsageError if a gradient was assigned after the reduction.
        """
        if self._pending or self._queued:
            self._reduce_in_order()
        elif self.passes == since:  # The gradients come from a graph's replay, or were set by hand.
            if self._first and any(has_fixed_address(parameter.grad) for parameter in self._parameters):
                script_warnings.warn(CAPTURED_EARLY)
            fix_addresses(self._parameters)
            self._reduce_in_order()
        for parameter in self._without:
            if parameter.grad is not None:
                raise UsageError(
                    f"{self._name(parameter)} was given a gradient after the gradients were reduced: set it before "
                    "backward() ends, or within paceline.no_sync()"
                )
        return self.passes

    def reduce(self) -> None:
        """Replace every gradient with the mean. Raises PeerLost if the workers' optimizer settings differ."""
        self._group.verify_rejoin()
        self._waits.begin()
        with torch.no_grad():
            if self._sum():
                # The last bucket comes first, so that one wait for a device covers all.
                self._without = [bucket.parameters[i] for bucket in reversed(self._buckets) for i in bucket.write()]
                if any(bucket.differs() for bucket in self._buckets[:1]):
                    raise PeerLost(OTHER_SETTINGS)
        self.passes += 1
        self._first = False
        self._begin()
        self._waits.end()

    def pause(self, is_paused: bool) -> None:
        """Start or stop accumulating gradients without reducing them."""
        self._is_paused = is_paused

    def forget(self) -> None:
        """Forget the gradients that arrived while paused, because they were discarded."""
        self._pending = False

    def keep(self) -> None:
        """Start keeping the mean gradients of the latest reduction, so that a worker that missed it can get them."""
        self._keeps = True
        self._plan()

    def release(self) -> None:
        """Free the mean gradients of the last reduction, once no other worker can need them."""
        for bucket in self._buckets:
            if isinstance(bucket, ReductionBucket):
                bucket.release()

    def means(self) -> list[torch.Tensor] | None:
        """Return the means of the last reduction, one tensor per bucket, or None if they are not all kept."""
        kept = [means for bucket in self._buckets if (means := bucket.means) is not None]
        return kept if len(kept) == len(self._buckets) else None

    def continue_from(self, passes: int, reached: int, received: Sequence[torch.Tensor] | None) -> None:
        """Set the count of reductions to `passes` after a rebuild, when the other workers have completed `reached`.

        The reductions in between are skipped here. `received` holds the mean gradients of the others' last reduction.
        """
        self.passes = passes
        self._reached = reached
        self._received = received if passes < reached else None

    def mean_of(self, workers: Sequence[int], own: int) -> None:
        """Average over only `workers` from the next bucket on.

        If this worker (`own`) is not one, it contributes zeros.
        """
        self._count = len(workers)
        self._adds = own in workers
        self._configure_buckets()

    def drain(self) -> None:
        """Wait until the operations on a broken group have failed."""
        for bucket in self._buckets:
            bucket.drain()

    def send_again(self) -> None:
        """Send the interrupted buckets again in a rebuilt ring."""
        count = self._next
        self._next = 0
        with torch.no_grad():
            self._launch(count)

    def watch(self) -> None:
        """Start checking that the mean gradients are finite and, if they are not, whether the local ones are."""
        self._watches = True
        self._plan()

    def own_not_finite(self) -> str | None:
        """Return the name of a parameter whose local gradient was not finite in the last reduction, or None."""
        for bucket in self._buckets:
            index = bucket.own_not_finite()
            if index is not None:
                return self._name(bucket.parameters[index])
        return None

    def _sends_early(self) -> bool:
        return self._overlap and not self._first and self._shared_order() is None

    def _shared_order(self) -> ReductionOrder | None:
        """Return the order to follow, or None if there are no other reducers to stay in order with."""
        return self._order if self._order is not None and self._order.has_several else None

    def _reduce_in_order(self, at_end_of_pass: bool = False) -> None:
        order = self._shared_order()
        if order is None:
            self.reduce()
            return
        order.request(self.reduce)
        if at_end_of_pass:
            autograd.after_backward(order.run)  # It runs after the other reducers' callbacks, which are queued already.
        else:
            order.run()

    def _sum(self) -> bool:
        """Sum all buckets. Return False if the others did so without this worker, and their means are unavailable.

        Raises PeerLost if their means have another layout.
        """
        if self._first and self._frozen_or_not() != self._flags:  # A replacement must use the others' layout at once.
            self._plan()
        if self.passes >= self._reached:
            self._launch(len(self._buckets))
        needs_new_plan = self._frozen_or_not() != self._flags  # Checked while the buckets are in flight.
        if self.passes >= self._reached:
            self._wait()
        if needs_new_plan:  # All workers freeze or unfreeze in the same step.
            for each in self._buckets:
                if isinstance(each, ViewBucket | InPlaceBucket):  # It holds means, so every worker must have them.
                    each.write()
            self._plan()
            if self.passes >= self._reached:
                self._launch(len(self._buckets))
                for bucket in self._buckets:
                    bucket.wait()
        if self.passes >= self._reached:
            return True
        if self._received is None or self.passes + 1 < self._reached:
            return False
        # Sparse buckets keep no means.
        dense = [bucket for bucket in self._buckets if isinstance(bucket, ReductionBucket)]
        if [len(means) for means in self._received] != [bucket.length for bucket in dense]:
            raise PeerLost("another worker has divided its gradients into different buckets")
        for bucket, means in zip(dense, self._received, strict=True):
            bucket.take(means)
        self._received = None
        return True

    def _wait(self) -> None:
        """Wait for all buckets, across rebuilds of the ring, or until other workers have completed them."""
        while self.passes >= self._reached:
            try:
                for bucket in self._buckets:
                    bucket.wait()
                return
            except RuntimeError as error:
                self._group.recover(error)

    def _configure_buckets(self) -> None:
        for bucket in self._buckets:
            bucket.configure(self._count, watches=self._watches, keeps=self._keeps, adds=self._adds)

    def _plan(self) -> None:
        """Assign the parameters that now require gradients to buckets."""
        self._flags = self._frozen_or_not()
        trained = [p for p, flag in zip(self._parameters, self._flags, strict=True) if flag]
        dense = [p for p in trained if p not in self._sparse]
        self._buckets: list[DenseBucket | SparseBucket] = []  # Free the old buffers before new ones are allocated.
        self._buckets = [
            *self._policy.buckets(dense, self._count, self._keeps),
            *(SparseBucket(p, self._count) for p in trained if p in self._sparse),
        ]
        self._configure_buckets()
        self._view_buckets = {n: bucket for n, bucket in enumerate(self._buckets) if isinstance(bucket, ViewBucket)}
        bucket_of = {p: number for number, bucket in enumerate(self._buckets) for p in bucket.parameters}
        self._bucket_indices = [bucket_of.get(p, -1) for p in self._parameters]
        self._sizes = [len(bucket.parameters) for bucket in self._buckets]
        self._begin()

    def _begin(self) -> None:
        self._missing = list(self._sizes)
        self._fired = bytearray(len(self._parameters))
        self._next = 0
        self._pending = self._queued = False

    def _frozen_or_not(self) -> list[bool]:
        return [p.requires_grad for p in self._parameters]

    def _hook(self, index: int) -> Callable[[torch.Tensor], None]:
        note = self._waits.gradient_ready

        def ready(parameter: torch.Tensor) -> None:  # This is the hot path: it runs for each parameter in each pass.
            if not parameter.is_cpu and is_capturing(parameter.device):
                fix_addresses([parameter])
            if self._is_paused:
                note(parameter)
                self._pending = True
                return
            if not self._queued:
                self._queue()
            if self._fired[index]:
                if not self._forget_failed():
                    note(parameter)
                    self._second_gradient(index)
                    return
                self._queue()
            self._fired[index] = 1
            bucket = self._bucket_indices[index]
            if bucket >= 0:
                self._missing[bucket] = left = self._missing[bucket] - 1
                if not left or self._notes_each:
                    note(parameter)
                if not left and bucket == self._next and self._sends_early():
                    self._launch_complete()
                elif not left and bucket in self._view_buckets:
                    self._collect(self._view_buckets[bucket])

        return ready

    def _collect(self, bucket: ViewBucket) -> None:
        """Move a complete bucket's gradients into its buffer to free their memory, before it can be sent."""
        try:
            with torch.no_grad():
                bucket.collect()
        except RuntimeError as error:
            raise self._unexpected() or error from error

    def _forget_failed(self) -> bool:
        """Discard the state of a backward pass that failed, and return True if there was one.

        Raises UsageError if some of its buckets were already sent.
        """
        if not self._queued or self._end() is not None:
            return False
        if self._next:
            raise UsageError(FAILED)
        pending = self._pending  # From earlier passes that accumulated gradients.
        self._begin()
        self._pending = pending
        return True

    def _second_gradient(self, index: int) -> None:
        """Stop sending buckets during the backward pass, because a nested pass gave a parameter a second gradient.

        The first pass sends nothing early, in order to detect this. Raises UsageError if the bucket was already sent.
        """
        self._overlap = False
        if 0 <= self._bucket_indices[index] < self._next:
            raise UsageError(
                f"{self._names[index]} got a second gradient in a backward pass after its first was sent, as happens "
                "with reentrant checkpointing; pass use_reentrant=False, or set gradients.overlap to false"
            )

    def _launch_complete(self) -> None:
        end = self._next
        while end < len(self._missing) and not self._missing[end]:
            end += 1
        if torch.is_grad_enabled():  # backward(create_graph=True)
            with torch.no_grad():
                self._launch(end)
        else:
            self._launch(end)

    def _launch(self, end: int) -> None:
        """Send the unsent buckets before `end`."""
        if self.passes < self._reached or self._next >= end:
            return
        self._own.check("backward() or step() of a distributed model")
        self._check_capture(end)
        if not self._next:
            for bucket in self._buckets[:1]:
                bucket.carry(self._group.settings_checksum())
        while self._next < end:
            bucket = self._buckets[self._next]
            try:
                bucket.launch(self._group)
            except RuntimeError as error:
                raise self._unexpected() or error from error
            self._next += 1

    def _check_capture(self, end: int) -> None:
        """Raise UsageError if a graph is being captured, and sending the buckets before `end` needs the host."""
        if not is_capturing(self._parameters[0].device):
            return
        if self._group.uses_gloo:
            raise UsageError(NOT_CAPTURED.format("gloo runs on the host"))
        unused = [p for bucket in self._buckets[self._next : end] for p in bucket.parameters if p.grad is None]
        if unused:
            for bucket in self._buckets[: self._next]:  # CUDA's error about unjoined work would replace this one.
                bucket.wait()
            raise UsageError(NOT_CAPTURED.format(f"{self._name(unused[0])} has no gradient"))

    def _name(self, parameter: torch.Tensor) -> str:
        return next(name for each, name in zip(self._parameters, self._names, strict=True) if each is parameter)

    def _unexpected(self) -> UsageError | None:
        for parameter, name in zip(self._parameters, self._names, strict=True):
            gradient = parameter.grad
            if gradient is not None and gradient.layout is not torch.strided and parameter not in self._sparse:
                return UsageError(
                    f"the gradient of {name} is sparse, which is supported only for nn.Embedding and nn.EmbeddingBag"
                )
        return None

    def _queue(self) -> None:
        ended = self._pass_ended
        self._queued = True
        self._end = weakref.ref(ended)
        autograd.after_backward(ended)

    def _pass_ended(self) -> None:
        if autograd.current_node() is not None:
            # This pass is nested, as in reentrant checkpointing. The outer one may end without calling us.
            self._queued = False
            self._pending = True
            self._overlap = False
        elif self._queued:
            self._queued = False
            has_some = any(self._fired)
            # An incomplete bucket does not report its last gradient.
            self._notes_each = has_some and any(self._missing)
            if self._notes_each:
                self._waits.gradient_ready(self._parameters[0])
            # torch.autograd.grad may run on one worker alone, so it must not start a reduction.
            if has_some or not autograd.is_partial_backward(self._started_with):
                self._reduce_in_order(at_end_of_pass=True)
            self._started_with = None


def _register(parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> None:
    """Register a gradient hook, also on a frozen parameter, which may be unfrozen later."""
    frozen = not parameter.requires_grad
    parameter.requires_grad_(True)
    parameter.register_post_accumulate_grad_hook(hook)
    parameter.requires_grad_(not frozen)
