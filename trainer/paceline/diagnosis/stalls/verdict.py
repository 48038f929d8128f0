"""Decide from the workers' reports whether a training has stalled, and show their stacks. Pure."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass

from paceline.base.terminal.text import printable
from paceline.diagnosis.stalls import stacks
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline_core.failures.explanation import explain
from paceline_core.failures.hangs import Waits
from paceline_core.failures.process import Process
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.reporting.number_ranges import ranges
from paceline_core.status import StallStatus

# Characters. An event holds 1,024 in all.
HEADLINE_LENGTH = 600
MESSAGE_LENGTH = 900
MESSAGE_GROUPS = 3
LOGGED_GROUPS = 10


@dataclass(frozen=True)
class Stall:
    """A stall, with the stacks of its workers."""

    explanation: Explanation
    waiting: Set[int | None]
    reports: Mapping[int, IdleReport]

    @property
    def hung(self) -> tuple[int, ...]:
        """Return the workers that are stuck, which may be their machines' fault."""
        return self.explanation.workers if self.explanation.cause == FailureCause.HANG else ()

    def differs_from(self, other: "Stall | None") -> bool:
        """Return True if this stall has another cause or other workers than the `other` one."""
        own = self.explanation
        return other is None or (own.cause, own.workers) != (other.explanation.cause, other.explanation.workers)

    def status(self) -> StallStatus:
        """Return the entry of /status."""
        return StallStatus(f"{self.headline()}: {self.where()}", ranges(self.hung))

    def headline(self) -> str:
        """Return the explanation's sentence, bounded and printable."""
        return printable(self.explanation.message, HEADLINE_LENGTH)

    def where(self) -> str:
        """Return the stacks of the hung workers, or else of all, in one bounded line."""
        groups = self._groups(set(self.hung or self.reports))[:MESSAGE_GROUPS]
        length = MESSAGE_LENGTH - len(self.headline())
        return "; ".join(stacks.one_line(group, length // len(groups)) for group in groups)

    def log_text(self) -> str:
        """Return the headline with the full stacks, the hung workers' first."""
        groups = self._groups(set(self.hung)) + self._groups(self.reports.keys() - set(self.hung))
        more = len(groups) - LOGGED_GROUPS
        rest = [f"{more} more groups are not shown; see `paceline stacks`"] if more > 0 else []
        return "\n".join([self.headline(), *stacks.lines(groups[:LOGGED_GROUPS]), *rest])

    def _groups(self, workers: Set[int]) -> list[stacks.Group]:
        return stacks.grouped({worker: self.reports[worker].stacks for worker in workers})


def find(workers: Sequence[Process], reports: Mapping[int, IdleReport], limit: float, is_at_rest: bool) -> Stall | None:
    """Return the stall, or None.

    `limit` is in seconds. `is_at_rest` is True if no worker is still making progress that could end the wait.
    """
    overdue = {worker for worker, report in reports.items() if report.seconds >= limit}
    if not overdue:
        return None
    stall = Stall(explain(workers), {each.rank for each in Waits(workers).waiting}, reports)
    return stall if not overdue.isdisjoint(stall.hung) or (is_at_rest and len(overdue) == len(reports)) else None
