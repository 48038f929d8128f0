"""Average each bucket of gradients within the pod while the backward pass still runs, and let the leader send it.

The sum is made in a copy, so `.grad` stays each worker's own gradient, as it does without `reduceInPod`. A script that
clips or unscales it therefore has the same effect.

All processes must start the same collectives in the same order, although their gradients may become ready in different
orders, or only at the step. So each step sums every bucket once, in an agreed order. If any process has changed its
gradients since, all learn of that at the step, and sum every bucket again.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.training.backends.parameter_server.client.gradient_buckets import BucketKey, Flat, GradientBuckets
from paceline.training.backends.parameter_server.pod.learner import Learner
from paceline.training.control.own_process import OwnProcess
from paceline.training.model.finite_gradients import HALVES
from paceline_core.updates.buckets import Slice


@dataclass(frozen=True)
class _HostSum:
    """A sum in progress on the CPU. It has a `synchronize` method, so that it can be awaited like a device event."""

    work: Any
    total: torch.Tensor
    count: int
    mean: torch.Tensor  # The same tensor, unless the parameters have half precision.

    def synchronize(self) -> None:
        """Wait for the sum, and turn it into the mean. Call this only once."""
        self.work.wait()
        self.mean.copy_(self.total.div_(self.count))


class PodBuckets(GradientBuckets):
    """This worker's gradients, whose buckets go into the pod's mean. The other arguments are those of the base class.

    Each step calls `finish`, then exchanges `is_outdated` with the other processes, and then calls `end_step`.
    """

    def __init__(self, learner: Learner, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._learner = learner
        self._own = OwnProcess()
        # A late pod must still make its sums, because only the leader knows that it is late.
        self._is_pod_late = self._is_late
        self._is_late = lambda: False
        self._stream: Any = None  # On an accelerator, it waits for the sums and copies them to the host.
        self._pinned: dict[tuple[BucketKey, torch.dtype], torch.Tensor] = {}
        self._begin_step(())

    def end_step(self, is_outdated: bool, absent: Collection[int]) -> bool:
        """End the step, and return True if some buckets were too late to be sent.

        If `is_outdated` is True, a process has changed its gradients since they were summed, and all buckets are summed
        again. `absent` are the parameters that lacked a gradient in any process.
        """
        if is_outdated:
            self.overlap = False
            for key in self._order:
                self._average(key)
        was_late = self._was_late
        self._begin_step(absent)
        return was_late

    def stop_overlap(self) -> None:
        """Start no further sums before a step. All processes must call this at the same point.

        After a backward pass, some may have started more sums than others. So each makes the rest of its sums now, and
        all are made again at the step.
        """
        self.overlap = False
        for key in self._order[self._started :]:
            self._average(key, sends=False)
        self._sent.clear()
        self._begin_step(())

    def _begin_step(self, absent: Collection[int]) -> None:
        """Reset for the next step, and order the buckets as the backward pass completes them.

        Buckets with an `absent` parameter come last, because an incomplete bucket would hold up all later ones.
        """
        members = self._members
        self._order = sorted(members, key=lambda key: (any(n in absent for n in members[key]), -members[key][0]))
        self._started = 0  # The number of buckets whose sums have started.
        self._ready: set[BucketKey] = set()
        self._was_late = False
        self.is_outdated = False  # This worker's gradients have changed since they went into a sum.

    def _release(self, key: BucketKey, slices: list[Flat | None], pieces: list[memoryview] | None = None) -> None:
        del slices, pieces  # A bucket may have to wait for its turn, so its gradients are read only then.
        self._own.check("backward() or step() of a distributed model")
        if key in self._ready and key in self._order[: self._started]:
            self.is_outdated = True
        self._ready.add(key)
        while self._started < len(self._order) and self._order[self._started] in self._ready:
            self._average(self._order[self._started])
            self._started += 1

    def _average(self, key: BucketKey, sends: bool = True) -> None:
        """Start averaging a bucket. If `sends` is True, the leader sends it once the mean is on the host."""
        bucket = self._buckets[key]
        by_dtype = defaultdict[torch.dtype, list[Slice]](list)
        for cut in bucket.slices:
            by_dtype[self._parameters[cut.parameter].dtype].append(cut)
        means: dict[Slice, torch.Tensor] = {}
        transfers = []
        for dtype, cuts in by_dtype.items():
            total = self._copy_of(cuts, dtype)
            work = self._learner.sum_to_leader(total)
            if self._learner.is_leader:
                mean, transfer = self._to_host(key, dtype, total, work)
                means.update(zip(cuts, mean.split([cut.stop - cut.start for cut in cuts]), strict=True))
                transfers.append(transfer)
            elif not total.is_cpu:
                with self._side_stream():
                    work.wait()  # Otherwise torch may keep the memory until the group ends.
                total.record_stream(self._stream)
        self._was_late = self._was_late or self._is_pod_late()
        if sends and self._learner.is_leader and not self._was_late:
            self._send(*key, self._pieces(bucket, [means[cut] for cut in bucket.slices]), transfers)

    def _copy_of(self, cuts: Sequence[Slice], dtype: torch.dtype) -> torch.Tensor:
        """Return these slices of the gradients in one new tensor, on the device of the collectives.

        As on the servers, half precision is summed in float32, and a missing gradient counts as zeros.
        """
        sizes = [cut.stop - cut.start for cut in cuts]
        flat = torch.empty(sum(sizes), dtype=torch.float32 if dtype in HALVES else dtype, device=self._learner.device)
        for cut, target in zip(cuts, flat.split(sizes), strict=True):
            gradient = self._parameters[cut.parameter].grad
            if gradient is None:
                target.zero_()
            else:
                target.copy_(gradient.detach().reshape(-1)[cut.start : cut.stop])
        return flat

    def _to_host(self, key: BucketKey, dtype: torch.dtype, total: torch.Tensor, work: Any) -> tuple[torch.Tensor, Any]:
        """Return the memory on the host that receives a sum's mean, and the event after which it is readable."""
        if total.is_cpu:
            mean = total if total.dtype is dtype else torch.empty_like(total, dtype=dtype)
            return mean, _HostSum(work, total, self._learner.size, mean)
        if (key, dtype) not in self._pinned:
            self._pinned[key, dtype] = devices.host_buffer(total.shape, dtype, total.device)
        with self._side_stream():
            work.wait()
            self._pinned[key, dtype].copy_(total.div_(self._learner.size).to(dtype), non_blocking=True)
            event = devices.record_event(total.device)
        total.record_stream(self._stream)  # The allocator must not reuse the memory before the copy has read it.
        return self._pinned[key, dtype], event

    def _side_stream(self) -> Any:
        """Return a context for work that the backward pass must not wait for."""
        module = devices.module(self._learner.device)
        if self._stream is None:
            self._stream = module.Stream(self._learner.device)
        return module.stream(self._stream)
