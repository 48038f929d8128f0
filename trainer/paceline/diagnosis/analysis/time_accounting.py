"""Divide a training's time into productive work and the causes of lost time."""

import statistics
import time
from collections.abc import Callable, Collection

from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.diagnosis.attribution import Lags
from paceline_core.diagnosis.goodput import Absence, Goodput, Loss


class TimeAccounting:
    """The goodput of one training, from its workers' statistics and lags. The caller must serialize all calls.

    Times are from time.monotonic.
    """

    def __init__(
        self, job: Job, instruments: Instruments, workers: Collection[WorkerStatistics], lags: Lags, now: float
    ) -> None:
        self._knobs = job.knobs
        self._metrics = instruments
        self._workers = workers
        self._lags = lags
        early = 0.0 if job.started is None else max(0.0, time.time() - job.started)
        self.goodput = Goodput(now - early)
        self.absence = Absence(job.world_size, now)
        self.accounted = 0.0  # All time before this is divided.
        self._since = (0.0, 0, 0)  # At that time: seconds lost waiting, gradients applied and gradients rejected.
        self._restarting = 0.0  # Seconds since then in rounds that waited for a replacement.
        # Export each counter from the start, so that its first increase is visible.
        for reason in Loss if job.covers_all else ():
            instruments.add(metrics.LOST, 0.0, str(reason))

    def waited_for_replacement(self, seconds: float) -> None:
        """Record a round that lasted this long because a worker was being replaced."""
        self._restarting += seconds

    def account(self, now: float) -> None:
        """Divide the time since the last call into productive and lost time."""
        shares = self.shares(now - self.accounted, self.absence.share(now))
        self._export(lambda: self.goodput.trained(now, shares))
        self.accounted = now

    def end(self, updated: float, now: float) -> None:
        """Divide the time up to the last update, and count the rest as shutdown."""
        if updated > self.accounted:
            self.account(updated)
        self._export(lambda: self.goodput.ended(now))

    def shares(self, seconds: float, absent: float) -> dict[Loss, float]:
        """Return the fraction of the last `seconds` lost to each cause. `absent` is the fraction of absent workers."""
        workers = self._workers
        now = (self._lags.whole.waited, sum(w.applied for w in workers), sum(w.rejected.total() for w in workers))
        waited, applied, rejected = (b - a for a, b in zip(self._since, now, strict=True))
        self._since = now
        training = [w.steps.data_share() for w in workers if len(w.steps)]
        data = statistics.median(training) if training else 0.0
        if self._knobs.waits_for_all:
            restarting = min(1.0, self._restarting / seconds)
            self._restarting = 0.0
            straggler = min(1.0 - restarting, waited / seconds)
            rest = 1 - restarting - straggler
            waited_for = {Loss.RESTART: restarting, Loss.STRAGGLER: straggler}
            return waited_for | {Loss.ABSENT: rest * absent, Loss.DATA: rest * (1 - absent) * data}
        redone = rejected / (applied + rejected) if rejected else 0.0
        held_up = self._held_up() if self._knobs.waits_for_some else 0.0
        here = (1 - absent) * (1 - held_up)
        lost = {Loss.ABSENT: absent, Loss.STRAGGLER: (1 - absent) * held_up}
        return lost | {Loss.DATA: here * data, Loss.REWORK: here * (1 - data) * redone}

    def _held_up(self) -> float:
        """Return the median fraction of a step that workers spend waiting, beyond the shortest wait of any worker."""
        steps = [phases for stats in self._workers if (phases := stats.steps.phases())]
        least = min((phases["wait"] for phases in steps), default=0.0)
        return (
            statistics.median((step["wait"] - least) / (sum(step.values()) or 1.0) for step in steps) if steps else 0.0
        )

    def _export(self, change: Callable[[], None]) -> None:
        """Call `change`, and add the resulting growth in productive and lost time to the metrics."""
        productive = self.goodput.productive
        lost = dict(self.goodput.lost)
        change()
        self._metrics.add(metrics.PRODUCTIVE, self.goodput.productive - productive)
        for reason, seconds in self.goodput.lost.items():
            self._metrics.add(metrics.LOST, seconds - lost.get(reason, 0.0), str(reason))
