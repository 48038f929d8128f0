"""Time the DataLoaders of a script that does not call paceline.shard."""

import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch

from paceline._torch import loader_hook
from paceline.control.own_process import OwnProcess
from paceline.telemetry.worker.step_load import samples_in
from paceline.telemetry.worker.telemetry import WorkerTelemetry

MAX_DRAWS = 1000  # That are timed in one step. A pass over a dataset without any step would grow without bound.


class TimedLoaders:
    """The timer of the batches that the training thread draws. Evaluation counts as the script's own work."""

    def __init__(self, telemetry: WorkerTelemetry) -> None:
        self._telemetry = telemetry
        self._thread = threading.get_ident()
        self._own = OwnProcess()
        self._draws = 0  # In this step.
        self._drawn_at = 0.0
        self._latest: Callable[[], Any] = lambda: None  # A weak reference to the latest draw's iterator.
        loader_hook.observe_batches(self._draw)

    def step_ended(self) -> None:
        """Start the count of draws again."""
        self._draws = 0

    def _draw(self, iterator: Any, next_batch: Callable[[], Any]) -> Any:
        clock = self._telemetry.clock
        # A loader within a timed one is timed already.
        if threading.get_ident() != self._thread or not self._own or clock.phase == "data":
            return next_batch()
        # An iterator whose last batch was only evaluated stays untimed until the script trains again.
        if self._draws and iterator is self._latest() and clock.has_only_evaluated(self._drawn_at):
            clock.disown_data(self._drawn_at)
            return next_batch()
        if not torch.is_grad_enabled() or self._draws >= MAX_DRAWS:
            return next_batch()
        self._draws += 1
        self._latest = weakref.ref(iterator)
        clock.enter("data")
        self._drawn_at = clock.since
        try:
            batch = next_batch()
        finally:
            clock.enter("other")
        self._telemetry.count_samples(samples_in(batch))
        return batch
