"""Follow one worker's loss, to see a loss that diverges but stays finite. This module is pure.

The loss is judged in blocks of steps, by each block's lowest value, so that noise and spikes do not count. A loss that
jumps to a new level within one step and does not rise further has begun a new phase, and is judged from there.
"""

import math
import statistics
from collections import deque
from typing import NamedTuple

BLOCK_STEPS = 20
GROWTH = 10.0  # Relative to the first loss.
MAX_NOISE = 100.0  # With more than this between a block's highest and lowest loss, the first loss says too little.
CERTAIN_GROWTH = 1000.0  # Enough whatever the noise.
EXPLOSION = 1e6  # Enough even for a GAN or reinforcement learning, whose losses may well grow.
RELAPSE_BLOCKS = 5  # For this many, a loss must have lost half of its progress.
JUMP = 1.5
PHASE_STEPS = 10


class LossBlock(NamedTuple):
    """The losses of some consecutive steps."""

    step: int  # The first.
    low: float
    median: float
    high: float


class LossTrend:
    """A detector of divergence in one optimizer's finite losses on one worker. It uses constant memory."""

    def __init__(self, first: float) -> None:
        self.start = abs(first)  # Or the loss with which the latest phase began, if that is higher.
        self._values: list[float] = []
        self._blocks = deque[LossBlock](maxlen=RELAPSE_BLOCKS)
        self._best = math.inf  # The lowest median of this phase.
        self._blocks_since_best = 0  # Since the latest block that was near it.
        self._relapsed_blocks = 0
        self._jump: tuple[float, int] | None = None  # The highest loss of a new phase, and the step that confirms it.

    def add(self, step: int, loss: float) -> None:
        """Record a step's loss."""
        loss = abs(loss)
        self._follow_phase(step, loss)
        self._values.append(loss)
        if len(self._values) == BLOCK_STEPS:
            values = self._values
            self._values = []
            self._add_block(LossBlock(step - BLOCK_STEPS + 1, min(values), statistics.median(values), max(values)))

    def divergence(self, should_fall: bool) -> str | None:
        """Describe how the loss has diverged, or return None.

        `should_fall` says whether a healthy loss is expected to fall.
        """
        if len(self._blocks) < 2 or self._jump is not None:
            return None
        *_, before, last = self._blocks
        low = min(before.low, last.low)
        if last.median < before.median / 2:  # It recovers.
            return None
        growth = GROWTH if last.high <= MAX_NOISE * last.low else CERTAIN_GROWTH
        if low > (growth * self.start if should_fall else EXPLOSION * max(self.start, 1.0)) > 0:
            return f"it has risen from {self.start:.3g} to about {last.median:.3g} by step {last.step:,}"
        has_stayed = self._relapsed_blocks >= RELAPSE_BLOCKS and last.median >= 0.9 * self._blocks[0].median
        if should_fall and has_stayed:
            since = last.step - (self._relapsed_blocks - 1) * BLOCK_STEPS
            now = f"about {last.median:.3g} since step {since:,}"
            return f"it had fallen to {self._best:.3g}, and has been back at {now}"
        return None

    def _follow_phase(self, step: int, loss: float) -> None:
        if self._jump is not None:
            highest, confirmed_at = self._jump
            if loss > highest:
                self._jump = None
            elif step >= confirmed_at:
                self._jump = None
                if loss > JUMP * self._blocks[-1].low:
                    self._begin_phase(loss)
        elif self._blocks and loss > JUMP * (last := self._blocks[-1]).high and loss > JUMP * max(self._values or [0]):
            noise = last.high / last.low if last.low else math.inf
            is_rising = last.median > JUMP * self.start  # A noisy rise has jumps too.
            self._jump = None if is_rising else (loss * JUMP * noise, step + PHASE_STEPS)

    def _begin_phase(self, loss: float) -> None:
        self.start = max(self.start, loss)
        self._best = math.inf
        self._relapsed_blocks = 0
        self._values = []
        self._blocks.clear()

    def _add_block(self, block: LossBlock) -> None:
        self._blocks.append(block)
        self._best = min(self._best, block.median)
        progress = self.start - self._best
        is_near_best = block.median <= self._best + progress / 10
        self._blocks_since_best = 0 if is_near_best else self._blocks_since_best + 1
        has_relapsed = progress > self._best and block.low > self._best + progress / 2
        # A loss that rises slowly may follow a curriculum.
        is_sudden = self._relapsed_blocks > 0 or self._blocks_since_best <= 2
        self._relapsed_blocks = self._relapsed_blocks + 1 if has_relapsed and is_sudden else 0
