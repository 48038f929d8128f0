"""Time the DataLoaders of a script that does not call paceline.shard."""

import os
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch

from paceline._torch import loader_hook
from paceline._torch.fail_safe import fail_safe
from paceline.telemetry.worker.step_load import samples_in
from paceline.telemetry.worker.telemetry import WorkerTelemetry

MAX_DRAWS = 1000  # That are timed in one step. A pass over a dataset without any step would grow without bound.


class TimedLoaders:
    """The timer of the batches that the training thread draws. Evaluation counts as the script's own work."""

    def __init__(self, telemetry: WorkerTelemetry) -> None:
        self._telemetry = telemetry
        self._owner = os.getpid(), threading.get_ident()
        self._draws = 0  # In this step.
        self._drawn_at = 0.0
        self._latest: Callable[[], Any] = lambda: None  # A weak reference to the latest draw's iterator.
        loader_hook.observe_batches(self._begin, self._end)

    def step_ended(self) -> None:
        """Start the count of draws again."""
        self._draws = 0

    @fail_safe("data loading")
    def _begin(self, iterator: Any) -> bool:
        clock = self._telemetry.clock
        # A loader within a timed one is timed already.
        if (os.getpid(), threading.get_ident()) != self._owner or clock.phase == "data":
            return False
        # An iterator whose last batch was only evaluated stays untimed until the script trains again.
        if self._draws and iterator is self._latest() and clock.has_only_evaluated(self._drawn_at):
            clock.disown_data(self._drawn_at)
            return False
        if not torch.is_grad_enabled() or self._draws >= MAX_DRAWS:
            return False
        self._draws += 1
        self._latest = weakref.ref(iterator)
        clock.enter("data")
        self._drawn_at = clock.since
        return True

    @fail_safe("data loading")
    def _end(self, batch: Any) -> None:
        self._telemetry.clock.enter("other")
        self._telemetry.count_samples(samples_in(batch))
