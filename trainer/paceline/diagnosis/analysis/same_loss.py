"""Detect workers that all report the same loss step after step, which suggests that they read the same batches."""

import math
from collections.abc import Hashable

STEPS = 20  # Consecutive steps with identical losses.
MIN_LOSSES = 10  # Distinct values among those steps. A constant loss, such as 0, says nothing about the data.
MAX_OPEN = 50_000  # Steps that not all workers have reported yet. One report may hold thousands.


class SameLoss:
    """A detector that compares the losses of `world_size` workers by step number, and fires at most once."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._open: dict[int, dict[int, float]] = {}  # Step -> worker -> loss.
        self._run: list[Hashable] = []
        self._steps = 0
        self._averages = 0
        self._over = world_size < 2

    def add(self, worker: int, step: int, loss: float | None) -> bool:
        """Record a worker's loss. Returns True the first time that enough consecutive steps are identical."""
        if self._over:
            return False
        losses = self._open.setdefault(step, {})
        losses[worker] = math.nan if loss is None else float(loss)
        if len(self._open) > MAX_OPEN:
            del self._open[next(iter(self._open))]
        if len(losses) < self._world_size:
            return False
        del self._open[step]
        same = len(set(losses.values())) == 1 and math.isfinite(losses[worker])
        self._run = [*self._run, losses[worker]][-STEPS:] if same else []
        self._steps = self._steps + 1
        in_a_row = len(self._run) == STEPS and len(set(self._run)) >= MIN_LOSSES
        self._over = in_a_row and self._averages < self._steps / 2
        if self._over:
            self._open.clear()
        return self._over

    def stop(self) -> None:
        """Stop comparing losses, because the workers are meant to share their batches."""
        self._over = True

    def averaged(self) -> None:
        """Count a collective call. If workers average in every step, that explains their identical losses."""
        self._averages += 1
