"""Notice when all workers have become slower than they were earlier in the run."""

import statistics
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from paceline_core.diagnosis.baseline import MAX_GROWTH
from paceline_core.diagnosis.findings import Cause
from paceline_core.diagnosis.what_if import StepLosses

# Steps are compared in blocks of at least this size.
BLOCK_STEPS = 20
BLOCK_SECONDS = 2.0
SLOWER = 1.15  # A block is slow above this multiple of the earlier step time.
PARTS = (Cause.COMPUTE, Cause.BETWEEN_STEPS, Cause.DATA, Cause.COMMUNICATION, Cause.SERVER)


@dataclass(frozen=True)
class Slowdown:
    """The growth of one part of the step, from `before` to `after` seconds, which began at `step`."""

    cause: Cause
    step: int
    before: float
    after: float


class _Sample(NamedTuple):
    step: int
    size: float
    parts: dict[Cause, float]


class Slowdowns:
    """A comparison of each block of steps with the mean of all earlier blocks that were not slow."""

    def __init__(self) -> None:
        self.current: Slowdown | None = None
        self._latest: dict[Cause, Slowdown] = {}
        self._added = Counter[Cause]()  # The seconds that each cause's slowdowns have added to the run.
        self._start_again(workers=0)

    @property
    def is_between_blocks(self) -> bool:
        """Return True if the latest step has ended a block."""
        return not self._block

    def _start_again(self, workers: int) -> None:
        self.current = None
        self._workers = workers
        self._block: list[_Sample] = []
        self._block_seconds = 0.0
        self._earlier = Counter[Cause]()
        self._earlier_size = 0.0
        self._earlier_steps = 0

    def add(self, number: int, step: StepLosses) -> dict[Cause, float]:
        """Add a step. If it ends a slow block, return the seconds by which the block's routine work has grown."""
        if len(step.workers) != self._workers:  # Those that remain may always have been slower than the others.
            self._start_again(len(step.workers))
        parts = {cause: step.routine.get(cause, step.shared.get(cause, 0.0)) for cause in PARTS}
        self._block.append(_Sample(number, step.size, parts))
        self._block_seconds += step.seconds
        if len(self._block) < BLOCK_STEPS or self._block_seconds < BLOCK_SECONDS:
            return {}
        block = self._block
        self._block = []
        self._block_seconds = 0.0
        now = {cause: statistics.fmean(sample.parts[cause] for sample in block) for cause in PARTS}
        before = self._expected(statistics.fmean(sample.size for sample in block)) if self._earlier_steps else now
        typical = statistics.median(sum(sample.parts.values()) for sample in block)  # One hiccup is no slowdown.
        if min(typical, sum(now.values())) <= SLOWER * sum(before.values()):
            self._learn(block)
            return {}
        cause = max(PARTS, key=lambda part: now[part] - before[part])
        if self.current is not None and self.current.cause is cause:
            start = self.current.step
        else:
            halfway = (before[cause] + now[cause]) / 2
            start = next((sample.step for sample in block if sample.parts[cause] >= halfway), number)
        self.current = self._latest[cause] = Slowdown(cause, start, before[cause], now[cause])
        self._added[cause] += (now[cause] - before[cause]) * len(block)  # type: ignore[assignment]
        # The other parts count as lost in every step already.
        return {part: max(0.0, now[part] - before[part]) * len(block) for part in step.routine}

    def costing(self, seconds: float) -> dict[Cause, Slowdown]:
        """Return the latest slowdown of each cause whose slowdowns have added at least this much time to the run."""
        return {cause: slowdown for cause, slowdown in self._latest.items() if self._added[cause] >= seconds}

    def _learn(self, block: list[_Sample]) -> None:
        self.current = None
        for sample in block:
            self._earlier.update(sample.parts)
            self._earlier_size += sample.size
        self._earlier_steps += len(block)

    def _expected(self, size: float) -> dict[Cause, float]:
        """Return the earlier seconds per step, with as much more compute as larger inputs can explain."""
        expected = {cause: self._earlier[cause] / self._earlier_steps for cause in PARTS}
        if self._earlier_size > 0:
            expected[Cause.COMPUTE] *= max(1.0, size * self._earlier_steps / self._earlier_size) ** MAX_GROWTH
        return expected
