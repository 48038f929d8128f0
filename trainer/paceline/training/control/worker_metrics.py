"""Export a worker's records as Prometheus metrics, with the traffic, norm and memory that only a worker measures."""

import math
from collections.abc import Sequence

import torch

from paceline.base._torch import device as devices
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.observe.rank_metrics import count_record
from paceline.diagnosis.probe.step_rows import StepRow
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments


class WorkerMetrics:
    """The metrics of a model on `device`, whose gradients have `gradient_bytes` in each step."""

    def __init__(self, instruments: Instruments, device: torch.device, gradient_bytes: int) -> None:
        self._metrics = instruments
        self._device = device
        self._gradient_bytes = gradient_bytes
        self._traffic = (0, 0)

    def add(self, record: LogEntry, rows: Sequence[StepRow]) -> None:
        """Count a record, and the rows from which its steps were made."""
        instruments = self._metrics
        count_record(instruments, record)
        for state, size in devices.memory_use(self._device).items():
            instruments.set(metrics.MEMORY, size, state)
        moved = [0, 0]
        for row in rows:
            moved = [m + max(0, new - old) for m, new, old in zip(moved, row.traffic, self._traffic, strict=True)]
            self._traffic = row.traffic
            if row.norm is not None and math.isfinite(norm := float(row.norm)):
                instruments.set(metrics.NORM, norm)
            elif row.norm is not None:
                instruments.add(metrics.NONFINITE, 1, "gradient")
        if rows:
            instruments.add(metrics.BYTES, moved[0], "sent")
            instruments.add(metrics.BYTES, moved[1], "received")
            instruments.add(metrics.RAW_BYTES, self._gradient_bytes * len(rows))
