"""Goodput: split a training's time into productive time and time lost by reason. The parts add up to the total.

Time before the first update is startup, and time after the last is shutdown. Each interval in between is split by
fractions: a typical worker's wait for the last one (straggler), the work that lost workers missed while the others
continued (absent), a typical worker's wait for data (data) and, in asynchronous training, the time spent on rejected
gradients (rework). The rest is productive: the fraction of the capacity that was used. This module is pure.
"""

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum

from paceline_core.status import GoodputStatus


class Loss(StrEnum):
    """A reason for lost time."""

    PENDING = "pending"  # Waiting for a machine.
    STARTUP = "startup"  # Processes are starting and joining.
    RESTART = "restart"  # From a failure until all workers train again.
    REWORK = "rework"  # Replayed steps, and steps whose gradients were rejected.
    STRAGGLER = "straggler"
    ABSENT = "absent"  # Workers were lost while the others continued.
    DATA = "data"
    SHUTDOWN = "shutdown"  # After the last step.


class Absence:
    """A tracker of the fraction of workers that are absent over time. Times are seconds on one clock."""

    def __init__(self, workers: int, started: float) -> None:
        self._workers = workers
        self._away = 0
        self._counted = self._asked = started
        self._missed = 0.0  # Worker-seconds missed since the last call of `share`.

    def are_away(self, count: int, at: float) -> None:
        """Record that `count` workers are absent from time `at` on."""
        self._missed += self._away * max(0.0, at - self._counted)
        self._away = count
        self._counted = at

    def share(self, at: float) -> float:
        """Return the mean fraction of workers that were absent since the last call."""
        self.are_away(self._away, at)
        seconds = at - self._asked
        self._asked = at
        missed = self._missed
        self._missed = 0.0
        return missed / (seconds * self._workers) if seconds > 0 else 0.0


class Goodput:
    """A breakdown of a training's time since `started`. Times are seconds on one clock."""

    def __init__(self, started: float) -> None:
        self.productive = 0.0
        self.lost = Counter[str]()
        self._until = started  # All time before this is accounted for.
        self.begun = False  # True after the first update.

    def resumed(self) -> None:
        """Record that the training was already running at the start, so that no time counts as startup."""
        self.begun = True

    def trained(self, at: float, shares: Mapping[Loss, float]) -> None:
        """Account for training up to `at`, where `shares` are the lost fractions of the time since the last call.

        The first call counts all its time as startup.
        """
        seconds = at - self._until
        self._until = at
        if not self.begun:
            self.begun = True
            self.lost[Loss.STARTUP] += seconds  # type: ignore[assignment]
            return
        left = seconds
        for reason, share in shares.items():
            part = min(left, seconds * max(0.0, share))
            self.lost[reason] += part  # type: ignore[assignment]
            left -= part
        self.productive += left

    def ended(self, at: float) -> None:
        """Account for the time after the last update as shutdown, or as startup if there was no update."""
        reason = Loss.SHUTDOWN if self.begun else Loss.STARTUP
        self.lost[reason] += at - self._until  # type: ignore[assignment]
        self._until = at

    def status(self, outage: float = 0.0) -> GoodputStatus:
        """Return the breakdown for /status and result.json, with the seconds of an outage that is not accounted yet."""
        whole = {**self.lost, Loss.RESTART: self.lost[Loss.RESTART] + outage}
        lost: dict[str, float] = {str(reason): seconds for reason, seconds in whole.items() if seconds > 0}
        return GoodputStatus(seconds=self.productive + sum(lost.values()), productive=self.productive, lost=lost)
