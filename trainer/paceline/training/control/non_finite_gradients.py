"""Track which workers have non-finite gradients, for how many consecutive steps, and whether one alone is at fault."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from paceline_core.errors import NotFinite
from paceline_core.reporting import finiteness
from paceline_core.reporting.finiteness import MAX_CONSECUTIVE, QUARANTINE_THRESHOLD

NO_STEP = -1  # Lower than every real step.
log = logging.getLogger("paceline")


@dataclass
class NonFiniteStreak:
    """One worker's non-finite steps in one optimizer group. A moment is a count of `GradientRecord.record` calls."""

    steps: int = 0
    in_a_row: int = 0
    last: int = 0  # The latest non-finite step.
    began: str = ""
    since: int = 0  # The moment at which the streak began.
    last_arrival: int = 0  # The moment of the latest non-finite step.
    of_predecessor: int = 0  # The steps of the streak that a quarantined predecessor made.
    until: int = 0  # The predecessor's last step. A replacement may start earlier, and is healthy once it passes this.


class GradientRecord:
    """The non-finite gradients of all workers. The first one of each worker is logged.

    If `fails` is True, `check` then raises.

    Steps and streaks are counted per optimizer group, so finite steps in one group do not end a streak in another.

    A worker can be quarantined again only after its replacement has passed the predecessor's last step. Until then the
    streak continues, and ends the training like any other.
    """

    def __init__(self, fails: bool) -> None:
        self._fails = fails
        self._moment = 0
        self.non_finite: dict[tuple[int, int], NonFiniteStreak] = {}  # By worker and optimizer group.
        self._finite: dict[tuple[int, int], int] = {}  # The moment of the latest finite gradient, with the same keys.

    def record(self, reports: Mapping[int, tuple[int, str | None]], group: int = 0) -> None:
        """Record the gradients of one decision in optimizer group `group`.

        `reports` maps each worker to its step and its first parameter with a non-finite gradient, or None.
        """
        self._moment += 1
        for worker, (step, name) in reports.items():
            if name is not None:
                self._record_non_finite(worker, group, step, name)
                continue
            self._finite[worker, group] = self._moment
            streak = self.non_finite.get((worker, group))
            # Healthy: any later streak is a new one.
            if streak is not None and streak.of_predecessor and step > streak.until:
                streak.of_predecessor = 0
                streak.in_a_row = 0
                streak.last = NO_STEP
            elif streak is not None and streak.of_predecessor:
                # Not past its predecessor yet, but its own part of the streak ends.
                streak.in_a_row = streak.of_predecessor

    def _record_non_finite(self, worker: int, group: int, step: int, name: str) -> None:
        streak = self.non_finite.setdefault((worker, group), NonFiniteStreak())
        follows = step == streak.last + 1 or (streak.of_predecessor and step <= streak.until + 1)
        if not streak.steps or not follows:
            streak.began = finiteness.of_gradient(worker, step, name)
            streak.in_a_row = 0
            streak.of_predecessor = 0
            streak.since = self._moment
        if not streak.steps:
            log.warning("%s", streak.began)
        streak.steps = streak.steps + 1
        streak.in_a_row = streak.in_a_row + 1
        streak.last = step
        streak.last_arrival = self._moment

    def alone_at_fault(self, worker: int) -> str | None:
        """Return the quarantine message if this worker alone has had enough non-finite steps in a row, or None."""
        if self._fails or any(streak.of_predecessor for streak in self._of(worker).values()):
            return None
        for group, streak in self._of(worker).items():
            if streak.last_arrival != self._moment or streak.in_a_row < QUARANTINE_THRESHOLD:
                continue
            others_finite = (moment for (w, p), moment in self._finite.items() if w != worker and p == group)
            others_non_finite = (other.last_arrival for (w, _), other in self.non_finite.items() if w != worker)
            if any(moment >= streak.since for moment in others_finite) and not any(
                moment >= streak.since for moment in others_non_finite
            ):
                return finiteness.of_quarantine(worker, streak.in_a_row, streak.began)
        return None

    def quarantined(self, worker: int) -> None:
        """Record that a worker is being replaced because of the latest reports."""
        for streak in self._of(worker).values():
            if streak.last_arrival == self._moment:
                streak.of_predecessor = streak.in_a_row
                streak.until = streak.last
            else:
                streak.in_a_row = 0
                streak.last = NO_STEP

    def _of(self, worker: int) -> dict[int, NonFiniteStreak]:
        return {group: streak for (w, group), streak in self.non_finite.items() if w == worker}

    def check(self) -> None:
        """Raise NotFinite if non-finite gradients must end the training."""
        for (worker, _), streak in self.non_finite.items():
            if streak.in_a_row < (1 if self._fails else MAX_CONSECUTIVE):
                continue
            if streak.of_predecessor:
                raise NotFinite(finiteness.of_replacement(worker, streak.in_a_row, streak.of_predecessor, streak.began))
            raise NotFinite(streak.began if self._fails else finiteness.of_many(worker, streak.in_a_row, streak.began))
