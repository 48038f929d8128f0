"""Per-worker statistics: recent steps and the outcomes of its gradients."""

import statistics
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from paceline_core import advice
from paceline_core.attribution import PHASES
from paceline_core.finiteness import NONFINITE

# The most and fewest steps kept per worker, and the budget for all workers together.
MAX_STEPS = 200
MIN_STEPS = 20
ALL_STEPS = 200_000
MIN_STEPS_FOR_VERDICT = 5
MAX_REPORTED = 100  # Values that a script may report.
NAME_LENGTH = 100  # Maximum characters in a value's name.
EWMA_WEIGHT = 0.1  # The weight of the newest sample in a worker's smoothed staleness.


class RecentSteps:
    """A worker's most recent steps, with running sums, because up to 10,000 workers are read every second."""

    def __init__(self, limit: int) -> None:
        self._steps: deque[tuple[float, ...]] = deque()  # Wall time, latency, then each phase.
        self._limit = limit
        self._sums = [0.0] * (2 + len(PHASES))

    def __len__(self) -> int:
        return len(self._steps)

    def copy(self) -> "RecentSteps":
        """Return a copy that later steps do not change."""
        other = RecentSteps(self._limit)
        other._steps = self._steps.copy()
        other._sums = self._sums.copy()
        return other

    def add(self, row: Mapping[str, Any]) -> None:
        """Add a row. Raises KeyError, TypeError or ValueError, since workers are not trusted."""
        phases = row["phases"]
        step = (float(row["wall"]), float(row["latency"]), *(float(phases.get(p, 0.0)) for p in PHASES))
        self._steps.append(step)
        self._sums = [a + b for a, b in zip(self._sums, step, strict=True)]
        if len(self._steps) > self._limit:
            oldest = self._steps.popleft()
            self._sums = [a - b for a, b in zip(self._sums, oldest, strict=True)]

    def phases(self) -> dict[str, float]:
        """Return the mean duration of each phase, in seconds."""
        return {p: max(0.0, s) / len(self) for p, s in zip(PHASES, self._sums[2:], strict=True)} if self._steps else {}

    def wall(self) -> float | None:
        """Return the median wall time of a step."""
        return statistics.median(s[0] for s in self._steps) if self._steps else None

    def latency(self) -> float | None:
        """Return the median gradient latency."""
        return statistics.median(s[1] for s in self._steps) if self._steps else None

    def split(self) -> list[tuple[float, float]]:
        """Return each step's seconds of independent work, and its remaining seconds."""
        return [advice.split(wall, dict(zip(PHASES, phases, strict=True))) for wall, _, *phases in self._steps]

    def latency_mean_and_max(self) -> tuple[float, float]:
        """Return the mean and maximum gradient latency."""
        return self._sums[1] / len(self), max(s[1] for s in self._steps)

    def data_share(self) -> float:
        """Return the fraction of time spent waiting for data."""
        return max(0.0, self._sums[2 + PHASES.index("data")]) / self._sums[0] if self._sums[0] > 0 else 0.0


@dataclass
class WorkerStatistics:
    """The state and statistics of one worker."""

    steps: RecentSteps
    state: str = "waiting"  # One of waiting, training, finished and lost.
    done: bool = False  # Finished, and its replica has nothing left to run.
    is_dispensable: bool = False  # The others finished the training without it.
    lost: tuple[int, float] | None = None  # The lost incarnation, and when it was lost (time.monotonic).
    total_steps: int | None = None
    step: int = 0  # The script's step count, without repeated steps.
    repeated: int = 0
    kept_step: int | None = None  # The update count of its latest snapshot.
    loss: float | None = None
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
            staleness=self.staleness.copy(),
            contended=self.contended.copy(),
            rejected=self.rejected.copy(),
            reported=self.reported.copy(),
        )

    def delayed(self, delay: int, contended: bool) -> float:
        """Record a gradient's staleness and return the smoothed value."""
        self.staleness.append(delay)
        if contended:
            self.contended.append(delay)
        before = float(delay) if self.smoothed is None else self.smoothed
        self.smoothed = before + EWMA_WEIGHT * (delay - before)
        return self.smoothed

    def report(self, rows: Iterable[Mapping[str, Any]], reported: Mapping[str, float], repeats: bool) -> None:
        """Record the steps since the last report. If `repeats` is True, a rejected step is repeated and counts once.

        Raises the same errors as `RecentSteps.add`.
        """
        for row in rows:
            self.steps.add(row)
            if int(row["step"]) <= self.repeated:
                self.repeated = 0  # A replacement has started.
            self.repeated += repeats and not row["accepted"] and row["reason"] != NONFINITE
            self.step = int(row["step"]) - self.repeated
            # A script may report its loss only occasionally.
            self.loss = self.loss if row.get("loss") is None else row["loss"]
        for name, value in reported.items():
            if len(self.reported) < MAX_REPORTED or name in self.reported:
                self.reported[str(name)[:NAME_LENGTH]] = float(value)

    def phases(self) -> dict[str, float]:
        """Return the mean duration of each phase, or nothing while there are too few steps for a verdict."""
        return self.steps.phases() if len(self.steps) >= MIN_STEPS_FOR_VERDICT else {}


def new_workers(count: int) -> dict[int, WorkerStatistics]:
    """Return statistics for workers 0 to count - 1. The more workers, the fewer steps are kept for each."""
    limit = max(MIN_STEPS, min(MAX_STEPS, ALL_STEPS // count))
    return {w: WorkerStatistics(RecentSteps(limit)) for w in range(count)}


def mean(values: Iterable[float]) -> float | None:
    """Return the mean, or None if there are no values."""
    samples = list(values)
    return statistics.fmean(samples) if samples else None
