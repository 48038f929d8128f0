"""Notice when all workers have become slower than they were earlier in the run."""

import statistics
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from paceline_core.diagnosis.baseline import MAX_GROWTH
from paceline_core.diagnosis.findings import FindingCause
from paceline_core.diagnosis.measurements import Phase
from paceline_core.diagnosis.what_if import StepTimeLosses

# Steps are compared in blocks of at least this size.
BLOCK_STEPS = 20
BLOCK_SECONDS = 2.0
SLOWER = 1.15  # A block is slow above this multiple of the earlier step time.
HISTORY = 200  # Steps, evenly spread over the run, that tell steady growth from a change.
PERIODS = 5
COMPUTE_PHASES = (Phase.FORWARD, Phase.BACKWARD, Phase.UPDATE)
MOSTLY = 0.75
PARTS = (
    FindingCause.COMPUTE,
    FindingCause.BETWEEN_STEPS,
    FindingCause.DATA,
    FindingCause.COMMUNICATION,
    FindingCause.SERVER,
)


@dataclass(frozen=True)
class StepGrowth:
    """The growth of one part of the step, from `before` to `after` seconds, which began at `step`."""

    cause: FindingCause
    step: int
    before: float
    after: float
    is_steady: bool = False  # It has grown throughout the run.
    phase: Phase | None = None  # The phase that has most of the growth of compute.

    @property
    def is_in_torch(self) -> bool:
        """Return True if the backward pass or the optimizer has grown, so that no line of the script is at fault."""
        return self.phase in (Phase.BACKWARD, Phase.UPDATE)


class _Sample(NamedTuple):
    step: int
    size: float
    parts: dict[FindingCause, float]
    phases: Mapping[Phase, float]


class Slowdowns:
    """A comparison of each block of steps with the mean of all earlier blocks that were not slow."""

    def __init__(self) -> None:
        self.current: StepGrowth | None = None
        self._latest: dict[FindingCause, StepGrowth] = {}
        self._added = Counter[FindingCause]()  # The seconds that each cause's slowdowns have added to the run.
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
        self._earlier = Counter[FindingCause]()
        self._earlier_size = 0.0
        self._earlier_steps = 0
        self._history: list[_Sample] = []
        self._stride = 1
        self._steps = 0
        self._unexplained = Counter[FindingCause]()  # All seconds of each part that have not counted as growth.

    def add(self, number: int, step: StepTimeLosses) -> dict[FindingCause, float]:
        """Add a step. If it ends a slow block, return the seconds by which the block's routine work has grown."""
        if len(step.workers) != self._workers:  # Those that remain may always have been slower than the others.
            self._start_again(len(step.workers))
        parts = {cause: step.routine.get(cause, step.shared.get(cause, 0.0)) for cause in PARTS}
        self._block.append(_Sample(number, step.size, parts, step.phases))
        self._remember(self._block[-1])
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
        cause = max(PARTS, key=lambda part: statistics.median(each.parts[part] for each in block) - before[part])
        if self.current is not None and self.current.cause is cause:
            start = self.current.step
        else:
            halfway = (before[cause] + now[cause]) / 2
            start = next((sample.step for sample in block if sample.parts[cause] >= halfway), number)
        added = dict.fromkeys(PARTS, 0.0) | {cause: max(0.0, now[cause] - before[cause]) * len(block)}
        is_steady = self._grows_steadily(cause)
        if is_steady:  # The earlier blocks had grown too.
            start = self._history[0].step
            before[cause] = statistics.median(sample.parts[cause] for sample in self._history[:PERIODS])
            added[cause] = max(0.0, self._unexplained[cause] - before[cause] * self._steps)
        phase = self._grown_phase(block) if cause is FindingCause.COMPUTE else None
        self.current = self._latest[cause] = StepGrowth(cause, start, before[cause], now[cause], is_steady, phase)
        self._added.update({cause: added[cause]})
        self._unexplained.subtract(added)
        return {part: added[part] for part in step.routine}  # The other parts count as lost in every step already.

    def costing(self, seconds: float) -> dict[FindingCause, StepGrowth]:
        """Return the latest slowdown of each cause whose slowdowns have added at least this much time to the run."""
        return {cause: slowdown for cause, slowdown in self._latest.items() if self._added[cause] >= seconds}

    def _remember(self, sample: _Sample) -> None:
        if self._steps % self._stride == 0:
            self._history.append(sample)
        if len(self._history) == HISTORY:
            del self._history[1::2]
            self._stride *= 2
        self._steps += 1
        self._unexplained.update(sample.parts)

    def _grows_steadily(self, cause: FindingCause) -> bool:
        """Return True if a part of the step has grown in every period of the run, and no single period dominates."""
        seconds = [sample.parts[cause] for sample in self._history]
        bounds = pairwise(len(seconds) * period // PERIODS for period in range(PERIODS + 1))
        rises = [b - a for a, b in pairwise(statistics.median(seconds[start:end]) for start, end in bounds)]
        return min(rises) > sum(rises) / PERIODS**2 > 0 and max(rises) < MOSTLY * sum(rises)

    def _grown_phase(self, block: list[_Sample]) -> Phase | None:
        before, now = (
            {phase: statistics.median(sample.phases[phase] for sample in steps) for phase in COMPUTE_PHASES}
            for steps in (self._history[:PERIODS], block)
        )
        growth = sum(now.values()) - sum(before.values())
        return next((phase for phase in now if now[phase] - before[phase] > MOSTLY * growth > 0), None)

    def _learn(self, block: list[_Sample]) -> None:
        self.current = None
        for sample in block:
            self._earlier.update(sample.parts)
            self._earlier_size += sample.size
        self._earlier_steps += len(block)

    def _expected(self, size: float) -> dict[FindingCause, float]:
        """Return the earlier seconds per step, with as much more compute as larger inputs can explain."""
        expected = {cause: self._earlier[cause] / self._earlier_steps for cause in PARTS}
        if self._earlier_size > 0:
            expected[FindingCause.COMPUTE] *= max(1.0, size * self._earlier_steps / self._earlier_size) ** MAX_GROWTH
        return expected
