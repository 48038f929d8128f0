"""Time the DataLoaders of a script that does not call paceline.shard."""

import threading
from collections.abc import Callable
from typing import Any

import torch

from paceline._torch import loader_hook
from paceline.control.own_process import OwnProcess
from paceline.telemetry.worker.step_load import samples_in
from paceline.telemetry.worker.telemetry import WorkerTelemetry


class TimedLoaders:
    """The timer of the batches that the training thread draws. Evaluation counts as the script's own work."""

    def __init__(self, telemetry: WorkerTelemetry) -> None:
        self._telemetry = telemetry
        self._thread = threading.get_ident()
        self._own = OwnProcess()
        loader_hook.observe_batches(self._draw)

    def _draw(self, next_batch: Callable[[], Any]) -> Any:
        clock = self._telemetry.clock
        is_training = threading.get_ident() == self._thread and self._own and torch.is_grad_enabled()
        if not is_training or clock.phase == "data":  # A loader within a timed one is timed already.
            return next_batch()
        clock.enter("data")
        try:
            batch = next_batch()
        finally:
            clock.enter("other")
        self._telemetry.count_samples(samples_in(batch))
        return batch
