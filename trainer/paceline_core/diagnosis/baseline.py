"""Estimate how long a step's work takes on a healthy worker, so that each worker can be compared with that."""

import statistics
from collections import deque
from collections.abc import Iterable, Mapping

from paceline_core.diagnosis.measurements import Work

SPEED_STEPS = 20  # A worker's speed is smoothed over about this many steps.
SIZE_DECAY = 0.99  # The effect of the input size is estimated from about the last 100 steps.
MAX_GROWTH = 2.0  # Compute grows at most with the square of the input size, as attention does.
HEALTHY = 1.05  # A worker is healthy up to this multiple of the fastest quarter's compute time.
LUCKY = 1.25  # One worker that is faster than all the others by less than this does not make them slow.
BETWEEN_STEPS = 40


def lower_quartile(values: Iterable[float]) -> float:
    """Return the lower quartile. Unlike the median, it is a healthy worker's value even if most workers are slow."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 4]


class StageBaseline:
    """The compute time of workers that run the same part of the model."""

    def __init__(self) -> None:
        self._speeds: dict[int, float] = {}  # By worker: its smoothed compute time for an average input.
        self._steps = 0
        # Decaying sums for a regression of compute time on input size, within steps.
        self._products = 0.0
        self._squares = 0.0

    def learn(self, step: Mapping[int, Work]) -> None:
        """Update the baseline with one step's work, by worker."""
        size = sum([work.size for work in step.values()]) / len(step)
        compute = sum([work.compute for work in step.values()]) / len(step)
        products = sum([(work.size - size) * (work.compute - compute) for work in step.values()])
        self._products = SIZE_DECAY * self._products + products
        self._squares = SIZE_DECAY * self._squares + sum([(work.size - size) ** 2 for work in step.values()])
        self._steps += 1
        weight = 1 / min(self._steps, SPEED_STEPS)
        for worker, effect in self.size_effects(step).items():
            seconds = step[worker].compute - effect
            before = self._speeds.get(worker, seconds)
            self._speeds[worker] = before + weight * (seconds - before)

    def size_effects(self, step: Mapping[int, Work]) -> dict[int, float]:
        """Return how much longer each worker computed because its input was larger than the step's average."""
        size = sum([work.size for work in step.values()]) / len(step) if self._squares > 0 else 0.0
        if size <= 0:
            return dict.fromkeys(step, 0.0)
        steepest = MAX_GROWTH * statistics.fmean(work.compute for work in step.values()) / size
        slope = min(max(0.0, self._products / self._squares), steepest)
        return {worker: slope * (work.size - size) for worker, work in step.items()}

    def usual(self, computes: Mapping[int, float]) -> float:
        """Return the median of the healthy workers' compute times. `learn` must have seen every worker."""
        speeds = sorted(self._speeds[worker] for worker in computes)
        fast = lower_quartile(speeds)
        if len(speeds) > 2 and speeds[1] < LUCKY * speeds[0]:
            fast = max(fast, speeds[1])
        limit = max(fast, HEALTHY * fast)
        return statistics.median(seconds for worker, seconds in computes.items() if self._speeds[worker] <= limit)


class Baseline:
    """The baselines of all pipeline stages, and the script's usual time between steps."""

    def __init__(self) -> None:
        self.stages: dict[int, StageBaseline] = {}
        self._between = deque[float](maxlen=BETWEEN_STEPS)

    def learn(self, stages: Mapping[int, Mapping[int, Work]]) -> None:
        """Update the baselines with one step. `stages` holds the work of each stage's workers."""
        for stage, step in stages.items():
            self.stages.setdefault(stage, StageBaseline()).learn(step)
        self._between.append(min(work.between for step in stages.values() for work in step.values()))

    @property
    def between(self) -> float:
        """Return the usual time between steps, which is the median."""
        return statistics.median_low(self._between)
