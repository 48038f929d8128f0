"""Per-worker statistics: recent steps and the outcomes of its gradients."""

import math
import operator
import statistics
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import repeat

from paceline.diagnosis.records.reported_step import ReportedStep
from paceline_core.diagnosis import advice
from paceline_core.diagnosis.attribution import PHASES
from paceline_core.diagnosis.reported import MAX_NAMES, NAME_LENGTH, ordered
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.status import OptimizerStatus, WorkerStatus

# The most and fewest steps kept per worker, and the budget for all workers together.
MAX_STEPS = 200
MIN_STEPS = 20
ALL_STEPS = 200_000
MIN_STEPS_FOR_VERDICT = 5
RECENT_LOSSES = 50
MORE = ("between_steps_seconds", "garbage_collection_seconds", "input_size", "samples_a_second")
EWMA_WEIGHT = 0.1  # The weight of the newest sample in a worker's smoothed staleness.


class RecentSteps:
    """A worker's most recent steps, with running sums, because up to 10,000 workers are read every second."""

    def __init__(self, limit: int) -> None:
        self._steps: deque[tuple[float, ...]] = deque()  # Wall time, latency, each phase, then each of MORE.
        self._numbers: deque[int] = deque()  # Of those steps.
        self._limit = limit
        self._sums = [0.0] * (2 + len(PHASES) + len(MORE))

    def __len__(self) -> int:
        return len(self._steps)

    def copy(self) -> "RecentSteps":
        """Return a copy that later steps do not change."""
        other = RecentSteps(self._limit)
        other._steps = self._steps.copy()
        other._numbers = self._numbers.copy()
        other._sums = self._sums.copy()
        return other

    def add(self, row: ReportedStep) -> None:
        """Add a step, and forget the oldest one beyond the limit."""
        step = (row.wall, row.latency, *map(row.phases.get, PHASES, repeat(0.0)))
        step += (row.between, sum(row.paused.values()), row.size, row.samples)
        self._steps.append(step)
        self._numbers.append(row.step)
        self._sums = list(map(operator.add, self._sums, step))
        if len(self._steps) > self._limit:
            self._remove(0)

    def leave_out(self, number: int) -> None:
        """Remove the untypical step `number` from the recent steps, unless it is the only one."""
        if number in self._numbers and len(self._steps) > 1:
            self._remove(self._numbers.index(number))

    def _remove(self, index: int) -> None:
        self._sums = list(map(operator.sub, self._sums, self._steps[index]))
        del self._steps[index]
        del self._numbers[index]

    def phases(self) -> dict[str, float]:
        """Return the mean duration of each phase, in seconds."""
        return {p: max(0.0, s) / len(self) for p, s in zip(PHASES, self._sums[2:], strict=False)} if self._steps else {}

    def fill(self, entry: WorkerStatus) -> None:
        """Set the time between steps, garbage collection time, input size and throughput in a /status entry."""
        if not self._steps:
            return
        between, paused, size, samples = (max(0.0, total) / len(self) for total in self._sums[-len(MORE) :])
        rate = samples * len(self) / self._sums[0] if self._sums[0] > 0 else 0.0
        entry.between_steps_seconds = between
        entry.garbage_collection_seconds = paused
        entry.input_size = size or None
        entry.samples_a_second = rate or None

    def wall(self) -> float | None:
        """Return the median wall time of a step."""
        return statistics.median(s[0] for s in self._steps) if self._steps else None

    def latency(self) -> float | None:
        """Return the median gradient latency."""
        return statistics.median(s[1] for s in self._steps) if self._steps else None

    def split(self) -> list[tuple[float, float]]:
        """Return each recent step's time as a pair: the seconds of independent work, and the remaining seconds."""
        return [advice.split(wall, dict(zip(PHASES, phases, strict=False))) for wall, _, *phases in self._steps]

    def latency_mean_and_max(self) -> tuple[float, float]:
        """Return the mean and maximum gradient latency."""
        return self._sums[1] / len(self), max(s[1] for s in self._steps)

    def data_share(self) -> float:
        """Return the fraction of time spent waiting for data."""
        return max(0.0, self._sums[2 + PHASES.index("data")]) / self._sums[0] if self._sums[0] > 0 else 0.0


@dataclass
class WorkerStatistics:
    """The statistics of one worker."""

    steps: RecentSteps
    step: int = 0  # The script's step count, without repeated steps.
    repeated: int = 0
    losses: dict[int, float] = field(default_factory=dict)  # The latest, by the optimizer's number.
    recent_losses: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT_LOSSES))  # Of the first optimizer.
    learning_rates: dict[int, float] = field(default_factory=dict)
    staleness: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_STEPS))
    # Staleness while all workers were training.
    contended: deque[int] = field(default_factory=lambda: deque(maxlen=MAX_STEPS))
    smoothed: float | None = None  # Smoothed staleness.
    applied: int = 0
    rejected: Counter[str] = field(default_factory=Counter)
    reported: dict[str, float] = field(default_factory=dict)

    def copy(self) -> "WorkerStatistics":
        """Return a copy that can be read without the owner's lock."""
        return replace(
            self,
            steps=self.steps.copy(),
            losses=self.losses.copy(),
            recent_losses=self.recent_losses.copy(),
            learning_rates=self.learning_rates.copy(),
            staleness=self.staleness.copy(),
            contended=self.contended.copy(),
            rejected=self.rejected.copy(),
            reported=self.reported.copy(),
        )

    @property
    def recent_loss(self) -> float | None:
        """Return the mean of the last finite losses, NaN if the very last is not finite, or None without any."""
        has_diverged = bool(self.recent_losses) and not math.isfinite(self.recent_losses[-1])
        last = list(self.recent_losses)[-max(1, self.step // 10) :]  # A short run's first losses do not count.
        return math.nan if has_diverged else mean(filter(math.isfinite, last))

    def delayed(self, delay: int, contended: bool) -> float:
        """Record a gradient's staleness and return the smoothed value."""
        self.staleness.append(delay)
        if contended:
            self.contended.append(delay)
        before = float(delay) if self.smoothed is None else self.smoothed
        self.smoothed = before + EWMA_WEIGHT * (delay - before)
        return self.smoothed

    def resumed(self, step: int) -> None:
        """Record that the worker has made at least this many steps."""
        self.step = max(self.step, step)

    def report(
        self, rows: Iterable[ReportedStep], reported: Mapping[str, Sequence[tuple[int, float]]], repeats: bool
    ) -> None:
        """Record the steps since the last report. If `repeats` is True, a rejected step is repeated and counts once."""
        for row in rows:
            self.steps.add(row)
            if row.step <= self.repeated:
                self.repeated = 0  # A replacement has started.
            self.repeated += repeats and not row.accepted and row.reason != NONFINITE
            self.step = row.step - self.repeated
            # A script may report its loss only occasionally, and not every optimizer takes part in every step.
            for number in row.unknown_losses():
                self.losses.pop(number, None)
            losses = {number: float(loss) for number, loss in row.losses().items()}
            self.losses |= losses
            if 1 in losses:
                self.recent_losses.append(losses[1])
            self.learning_rates |= learning_rates(row)
        for name, points in reported.items():
            if points and (len(self.reported) < MAX_NAMES or name in self.reported):
                self.reported[name[:NAME_LENGTH]] = float(points[-1][1])

    def fill(self, entry: WorkerStatus) -> None:
        """Set the fields of the worker's entry in /status that follow from its own statistics."""
        entry.step = self.step
        entry.loss = self.losses.get(1)
        entry.learning_rate = self.learning_rates.get(1)
        entry.other_optimizers = tuple(
            OptimizerStatus(number, self.losses.get(number), self.learning_rates.get(number))
            for number in sorted({*self.losses, *self.learning_rates} - {1})
        )
        entry.step_seconds = self.steps.wall()
        entry.latency_seconds = self.steps.latency()
        entry.staleness = mean(self.staleness)
        entry.applied = self.applied
        entry.rejected = self.rejected.total()
        entry.rejected_by_reason = dict(self.rejected)
        entry.phases = self.steps.phases()
        entry.reported = ordered(self.reported)
        self.steps.fill(entry)

    def phases(self) -> dict[str, float]:
        """Return the mean duration of each phase, or nothing while there are too few steps for a verdict."""
        return self.steps.phases() if len(self.steps) >= MIN_STEPS_FOR_VERDICT else {}


def new_workers(count: int) -> dict[int, WorkerStatistics]:
    """Return statistics for workers 0 to count - 1. The more workers, the fewer steps are kept for each."""
    limit = max(MIN_STEPS, min(MAX_STEPS, ALL_STEPS // count))
    return {w: WorkerStatistics(RecentSteps(limit)) for w in range(count)}


def learning_rates(row: ReportedStep) -> dict[int, float]:
    """Return a step's known learning rates, by the optimizer's number."""
    return {each.number: each.learning_rate for each in row.optimizers if each.learning_rate is not None}


def mean(values: Iterable[float]) -> float | None:
    """Return the mean, or None if there are no values."""
    samples = list(values)
    return sum(samples) / len(samples) if samples else None
