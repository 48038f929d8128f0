"""Make all workers reduce the gradients of several optimizers in one order, which NCCL needs to avoid a deadlock.

Each optimizer has its own communicator. Workers that use different layers complete their buckets in different orders,
and one worker's backward pass may not reach an optimizer at all. So once there is a second optimizer, nothing is sent
during a backward pass. At its end, or at a step that has yet to reduce, each worker flags the reducers that it needs.
The workers sum these flags, and then run every flagged reducer, in the order of the calls of paceline.distribute().

gloo needs none of this, because each of its groups has its own threads.
"""

from collections.abc import Callable
from typing import Any

import torch

from paceline.base._torch.device import is_capturing


class ReductionOrder:
    """One worker's list of gradient reductions, one per optimizer, which run in the same order on all workers.

    `begin_wait` is called at the start of a wait for the other workers.
    """

    def __init__(self, device: torch.device, begin_wait: Callable[[], None]) -> None:
        self._device = device
        self._begin_wait = begin_wait
        self._groups: dict[Callable[[], None], Any] = {}  # The process group of each reduction.
        self._requested: set[Callable[[], None]] = set()

    @property
    def has_several(self) -> bool:
        """Return True once there is a second optimizer."""
        return len(self._groups) > 1

    def add(self, reduce: Callable[[], None], group: Any) -> None:
        """Append an optimizer's reduction, which uses this process group."""
        self._groups[reduce] = group

    def request(self, reduce: Callable[[], None]) -> None:
        """Include a reduction in the next `run`."""
        self._requested.add(reduce)

    def run(self) -> None:
        """Run the reductions that any worker has requested. Do nothing if this worker has requested none."""
        if not self._requested:
            return
        requested = [reduce in self._requested for reduce in self._groups]
        self._requested.clear()
        if not is_capturing(self._device):  # A graph cannot decide on the host, so all workers must capture the same.
            requested = self._requested_by_any(requested)
        for reduce, is_requested in zip(self._groups, requested, strict=True):
            if is_requested:
                reduce()

    def _requested_by_any(self, own: list[bool]) -> list[bool]:
        self._begin_wait()
        counts = torch.zeros(len(own), dtype=torch.int32, device=self._device)
        for count, is_requested in zip(counts, own, strict=True):
            count.fill_(is_requested)  # Copying the list to the device would make the host wait.
        first_group = next(iter(self._groups.values()))
        first_group.allreduce([counts]).wait()
        # The host waits for the device only if the other workers can have added something.
        return own if all(own) else [count > 0 for count in counts.tolist()]
