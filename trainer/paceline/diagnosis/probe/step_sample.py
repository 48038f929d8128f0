"""Choose the steps that are measured in detail, so that measuring stays within a budget of time.

Step n is sampled if the fractional part of n times the golden ratio is below the sample's share. That sequence has no
period, so it reaches every position in a script's own periods equally often. Ranks need no message to agree: their
steps are equally long, and the share is rounded to a power of two. If two shares differ nevertheless, the smaller
sample is a part of the larger one.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence

GOLDEN_RATIO = (1 + 5**0.5) / 2
EARLY_STEPS = 32  # A process's first steps are all sampled, so that a short run has details too.
BUDGET = 0.001  # Of the training's time.
LEAST_SHARE = 1 / 256
# What sampling adds to a step. These are constants, because measured costs would differ between the ranks.
STEP_SECONDS = 0.0005
WAIT_SECONDS = 0.00005  # For each wait for a collective.
# A step is slow if it takes SLOW times as long as nine of ten recent steps. A share of the time that it has lost is
# then spent on sampling the next steps in a row, to catch its next occurrence.
SLOW = 1.5
RECENT_STEPS = 100
SLOW_BUDGET = 0.1
MAX_DENSE_STEPS = 500
STACKS_SHARE = 0.01  # The cost of the more frequent stack samples in those steps.


class StepSample:
    """The sample of one process's steps. The training thread calls `chooses`, and the reporting thread `adapt`."""

    def __init__(self) -> None:
        self.dense_steps = 0  # So many of the next steps are all sampled.
        self.waits = 0  # In the latest sampled step.
        self._early_steps = EARLY_STEPS
        self._share = 1.0
        self._recent = deque[float](maxlen=RECENT_STEPS)

    def chooses(self, step: int) -> bool:
        """Return True if the step with this number, which is about to begin, is sampled."""
        if self._early_steps > 0 or self.dense_steps > 0:
            self._early_steps -= 1
            self.dense_steps = max(0, self.dense_steps - 1)
            return True
        # Parameters and backward graphs are compared across ranks in the steps 1, 2, 4, 8 and so on.
        return step * GOLDEN_RATIO % 1 < self._share or not step & (step - 1)

    def adapt(self, seconds: Sequence[float]) -> None:
        """Adapt the sample to the latest steps' durations."""
        cost = STEP_SECONDS + WAIT_SECONDS * self.waits
        if len(self._recent) >= EARLY_STEPS // 2:
            usual = sorted(self._recent)[len(self._recent) * 9 // 10]
            lost = sum(each - usual for each in seconds if each > SLOW * usual)
            self.dense_steps = min(
                MAX_DENSE_STEPS, self.dense_steps + int(SLOW_BUDGET * lost / (cost + STACKS_SHARE * usual))
            )
        self._recent.extend(seconds)
        affordable = BUDGET * statistics.median(self._recent) / cost
        self._share = 2.0 ** math.floor(math.log2(max(LEAST_SHARE, affordable)))
