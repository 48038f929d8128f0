"""What each step leaves behind: a row for the record, a trace, and the answer to paceline.last_step()."""

import time
from collections.abc import Sequence
from typing import Any

import torch

from paceline.telemetry import metrics
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.reporter import Reporter
from paceline.telemetry.worker.step_metrics import LastStep, StepRow
from paceline.telemetry.worker.telemetry import WorkerTelemetry

NORM_SECONDS = 5.0  # between two samples of the gradients' norm, which costs a pass over them


class StepRecords:
    """Notes steps as they end: as little as possible, because the training waits meanwhile."""

    def __init__(self, telemetry: WorkerTelemetry, reporter: Reporter, observer: Observer) -> None:
        self._metrics, self._clock = telemetry.metrics, telemetry.clock
        self._injected_delay, self._trace = telemetry.injected_delay, telemetry.trace
        self._reporter, self._observer = reporter, observer
        self._norm_at = 0.0
        self._norm: Any = None
        self.last: LastStep | None = None

    def finish(
        self, number: int, last: LastStep, latency: float, traffic: tuple[int, int], sending: float = 0.0
    ) -> None:
        """Step `number` has ended; `latency` is its gradient latency in seconds, `sending` a share of its wait.

        `traffic`: payload bytes sent and received since the start, or since a connection was made anew.
        """
        step = self._clock.end_step()
        self.last = last
        device, norm = self._observer.device, self._norm
        self._reporter.row(StepRow(number, step, last, latency, traffic, device, device.end_step(), sending, norm))
        self._norm = None
        self._trace.step(number, step.marks, step.end)
        self._injected_delay.step_ended(step)
        self._observer.step_ended()

    def sample_norm(self, parameters: Sequence[torch.Tensor], optimizer: torch.optim.Optimizer | None = None) -> None:
        """Now and then work out the norm of the gradients; it is read elsewhere, when the device has it.

        What a GradScaler has told the optimizer counts: the gradients are scaled, or the step is left out.
        """
        if time.monotonic() < self._norm_at or self._metrics.level is not metrics.DETAILED:
            return
        self._norm_at = time.monotonic() + NORM_SECONDS
        found_inf, scale = getattr(optimizer, "found_inf", None), getattr(optimizer, "grad_scale", None)
        gradients = [p.grad for p in parameters if p.grad is not None and p.grad.layout is torch.strided]
        if gradients and not found_inf:
            norm = torch.nn.utils.get_total_norm(gradients)
            self._norm = norm if scale is None else norm / scale
