"""The step history for the live page: the loss of each step, and other values for each worker about once a second."""

import statistics
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby

from msgspec.structs import replace

from paceline.diagnosis.analysis.worker_statistics import learning_rates
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.reports.charts.downsampling import Curves
from paceline.diagnosis.reports.loss_curves import LossCurves, for_axis
from paceline.diagnosis.reports.steps_csv import StepCurves
from paceline_core.diagnosis.attribution import Tally, own_seconds
from paceline_core.diagnosis.reported import ReportedCurves, continued

MAX_FOLLOWED = 256  # With more workers than this, there are no per-worker curves.
MAX_POINTS = 100  # Per curve; kept low because curves are redrawn every few seconds.
MAX_PENDING = 5000  # Queued values are merged into the curves once there are more than this.
RATE_SECONDS = 10.0  # The window over which the update rate is measured.
QUIET = 3  # The training has stalled after this many times the usual interval without an update.
OnSteps = Callable[[int, Sequence[ReportedStep], ReportedCurves], None]


@dataclass(frozen=True)
class Drawn:
    """The data for the live page: curves, and the time since the last update."""

    curves: StepCurves
    quiet_seconds: float | None  # None if it is not known.


class StepHistory:
    """The step history of a running training.

    Connection threads queue values, and the thread of an HTTP request merges them into the curves and renders those.
    Recording therefore never blocks on rendering. `on_steps` also gets each worker's steps and values.
    """

    def __init__(self, workers: int, on_steps: OnSteps | None = None) -> None:
        self._on_steps = on_steps
        self._follows = workers <= MAX_FOLLOWED
        self._began = 0.0  # Set on first use.
        self._curves = StepCurves(workers, rounds=False)
        self._curves.curves = Curves(MAX_POINTS)
        self._pending = deque[tuple[Hashable, float, float]]()
        self._own = deque[tuple[int, int, float]]()  # Queued for the heat map: worker, step, seconds.
        self._steps = deque[tuple[int, ReportedStep] | None]()  # Queued for the loss. None is a replacement.
        self._reported: ReportedCurves = {}
        self._reporting = threading.Lock()
        self._lags = Counter[int]()
        self._rounds = 0
        self._versions = deque[tuple[float, int]]()
        self._drawing = threading.Lock()

    def report(self, worker: int, rows: Sequence[ReportedStep], reported: ReportedCurves) -> None:
        """Record a worker's steps since its last report, and the values that its script reported."""
        now = self._now()
        if self._on_steps is not None:
            self._on_steps(worker, rows, reported)
        if rows and self._follows:
            self._pending.append((("latency", worker), now, statistics.fmean(row.latency for row in rows)))
            self._pending.append((("staleness", worker), now, statistics.fmean(row.staleness for row in rows)))
            width = int(self._curves.own.width)
            for _, column in groupby(rows, key=lambda row: row.step // width):
                steps = list(column)
                own = for_axis(sum(own_seconds(row.phases) for row in steps) / len(steps))
                self._own.append((worker, steps[0].step, own or 0.0))
        self._steps.extend([(worker, row) for row in rows])
        if reported:
            with self._reporting:
                self._reported = continued(self._reported, reported)
        if len(self._pending) + len(self._own) + len(self._steps) > MAX_PENDING:
            self._draw_pending()

    def updated(self, version: int, lags: Tally) -> None:
        """Record the update count and the workers' cumulative lags. Called about once a second."""
        now = self._now()
        if not self._versions or self._versions[-1][1] != version:
            self._versions.append((now, version))
        while len(self._versions) > 2 and self._versions[1][0] < now - RATE_SECONDS:
            self._versions.popleft()
        rounds = lags.rounds - self._rounds
        if rounds > 0 and self._follows:
            for worker, lag in lags.lag.items():
                self._pending.append((("lag", worker), now, max(0.0, lag - self._lags[worker]) / rounds))
            self._lags = lags.lag.copy()
        self._rounds = lags.rounds

    def worker_replaced(self) -> None:
        """Mark a replacement in the curves of the loss."""
        self._steps.append(None)

    def losses(self) -> LossCurves:
        """Return the curves of the loss, the learning rate and the reported values."""
        with self.drawn() as drawn:
            return replace(drawn.curves.losses.curves(), reported=self._reported)

    @contextmanager
    def drawn(self) -> Iterator[Drawn]:
        """Yield the data of the whole history for rendering. It does not change until the context exits."""
        self._draw_pending(waits=True)
        with self._drawing:
            self._curves.seconds = self._now()
            self._curves.rounds = self._rounds
            yield Drawn(self._curves, self.quiet_seconds)

    def _now(self) -> float:
        now = time.monotonic()
        self._began = self._began or now
        return now - self._began

    @property
    def updates_a_second(self) -> float | None:
        """Return the recent update rate, or 0 if there has been no update for several times the usual interval."""
        versions = list(self._versions)
        seconds = versions[-1][0] - versions[0][0] if versions else 0.0
        usual = seconds / max(1, len(versions) - 1)
        if self.quiet_seconds > max(RATE_SECONDS, QUIET * usual):
            return 0.0
        return (versions[-1][1] - versions[0][1]) / seconds if seconds > 0 else None

    @property
    def quiet_seconds(self) -> float:
        """Return the seconds since the last update was recorded."""
        versions = list(self._versions)
        return self._now() - versions[-1][0] if versions else 0.0

    def _draw_pending(self, waits: bool = False) -> None:
        if not self._drawing.acquire(blocking=waits):
            return
        try:
            while self._pending:
                self._curves.curves.add(*self._pending.popleft())
            while self._steps:
                if (step := self._steps.popleft()) is None:
                    self._curves.losses.restarted()
                else:
                    worker, row = step
                    self._curves.losses.add(worker, row.step, row.losses(), learning_rates(row))
            while self._own:
                self._curves.add_own(*self._own.popleft())
        finally:
            self._drawing.release()
