"""Export the loss over all workers, the learning rate and the reported values. There are no per-worker series."""

import math
from collections.abc import Iterable, Mapping, Sequence

from paceline.base.terminal.text import printable
from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics, learning_rates
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.bounds import MAX_COUNT
from paceline_core.diagnosis.reported import MAX_NAMES, NAME_LENGTH, ReportedCurves

MAX_VALUE = 1e100  # A larger one does not fit on an axis, and counts as not finite.
PEAK_SECONDS = 60.0  # A spike stays for at least this long, which is Prometheus's default scrape interval.


class LossMetrics:
    """An exporter of one training's loss and learning rate metrics, for each optimizer. Not thread-safe."""

    def __init__(self, instruments: Instruments) -> None:
        self._metrics = instruments
        self._peaks: dict[int, float] = {}  # The highest losses in the current period.
        self._previous_peaks: dict[int, float] = {}
        self._period_ends = 0.0
        self._reporters: dict[str, int] = {}  # The lowest rank that has reported each name.

    def add(self, rows: Sequence[ReportedStep], now: float) -> None:
        """Export the learning rates and the highest losses of a worker's new steps. `now` is time.monotonic."""
        if now >= self._period_ends:
            self._previous_peaks = self._peaks
            self._peaks = {}
            self._period_ends = now + PEAK_SECONDS
        rates: dict[int, float] = {}
        for row in rows:
            rates |= learning_rates(row)
            for number, loss in row.losses().items():
                if math.isfinite(loss):
                    self._peaks[number] = max(loss, self._peaks.get(number, loss))
        for number, rate in rates.items():
            self._metrics.set(metrics.LEARNING_RATE, rate, str(number))
        for number, peak in self._peaks.items():
            self._metrics.set(metrics.PEAK_LOSS, max(peak, self._previous_peaks.get(number, peak)), str(number))

    def add_reported(self, worker: int, reported: Mapping[str, Sequence[tuple[int, float]]]) -> ReportedCurves:
        """Export and return the values that stand for the training: those of the lowest rank that reports each name."""
        curves: ReportedCurves = {}
        for given, points in reported.items():
            name = printable(given, NAME_LENGTH)
            has_room = name in self._reporters or len(self._reporters) < MAX_NAMES
            if points and name != "loss" and has_room and worker <= self._reporters.get(name, worker):
                self._reporters[name] = worker
                self._metrics.set(metrics.REPORTED, points[-1][1], name)
                valid = ((step, each) for step, each in points if 0 <= step <= MAX_COUNT)
                curves[name] = [(step, float(each) if abs(each) < MAX_VALUE else None) for step, each in valid]
        return curves

    def export_means(self, workers: Iterable[WorkerStatistics]) -> None:
        """Export the means of the workers' latest losses."""
        by_optimizer: dict[int, list[float]] = {}
        for worker in workers:
            for number, loss in worker.losses.items():
                by_optimizer.setdefault(number, []).append(loss)
        if not by_optimizer:  # An earlier loss must not stand for steps whose loss is unknown.
            self._metrics.clear(metrics.MEAN_LOSS)
        for number, losses in by_optimizer.items():
            self._metrics.set(metrics.MEAN_LOSS, sum(losses) / len(losses), str(number))
