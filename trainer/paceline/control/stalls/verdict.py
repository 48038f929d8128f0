"""Decide from the workers' reports whether a training has stalled, and which workers hang. Pure."""

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass

from paceline.control.stalls import stacks
from paceline.control.stalls.idle_report import IdleReport

STACKS_LENGTH = 750  # Characters of stacks in a message. An event holds 1,024 in all.
MESSAGE_GROUPS = 3
LOGGED_GROUPS = 10


@dataclass(frozen=True)
class Stall:
    """A stall. `hung` is empty if the reports do not show which worker causes it."""

    hung: tuple[int, ...]
    waiting: tuple[int, ...]
    reports: Mapping[int, IdleReport]
    ended: tuple[int, ...] = ()  # Workers whose scripts have ended, although the waiting ones may need them.

    def headline(self) -> str:
        """Say who makes no progress, and for how long."""
        seconds = min(self.reports[worker].seconds for worker in self.hung or self.reports)
        if self.ended:
            return (
                f"{stacks.names(self.ended)} ended, and the others have waited for {seconds:.0f} s; "
                "in a ring every worker must make the same number of steps"
            )
        if not self.hung:
            why = "all of them wait" if len(self.waiting) == len(self.reports) else "they may all be busy or waiting"
            return f"no worker has made progress for {seconds:.0f} s; cannot tell whether one hangs, because {why}"
        text = f"{stacks.names(self.hung)} {'has' if len(self.hung) == 1 else 'have'} made no progress"
        text += f" for {seconds:.0f} s"
        if self.waiting:
            text += f", while {stacks.names(self.waiting)} {'waits' if len(self.waiting) == 1 else 'wait'}"
        return text

    def where(self) -> str:
        """Return the stacks of the hung workers, or else of all, in one bounded line."""
        groups = self._groups(set(self.hung or self.reports))[:MESSAGE_GROUPS]
        return "; ".join(stacks.one_line(group, STACKS_LENGTH // len(groups)) for group in groups)

    def log_text(self) -> str:
        """Return the headline with the full stacks, the hung workers' first."""
        groups = self._groups(set(self.hung)) + self._groups(self.reports.keys() - set(self.hung))
        more = len(groups) - LOGGED_GROUPS
        rest = [f"{more} more groups are not shown; see `paceline stacks`"] if more > 0 else []
        return "\n".join([self.headline(), *stacks.lines(groups[:LOGGED_GROUPS]), *rest])

    def _groups(self, workers: Set[int]) -> list[stacks.Group]:
        return stacks.grouped({worker: self.reports[worker].stacks for worker in workers})


def find(
    reports: Mapping[int, IdleReport], present: int, limit: float, awaits_replacement: bool, ended: Iterable[int] = ()
) -> Stall | None:
    """Return the stall, or None.

    `present` workers are training, and those without a report are making progress. `limit` is in seconds. `ended` are
    the finished workers of a ring: NCCL, unlike gloo, keeps waiting for a peer that has exited.
    """
    waiting = _waiting(reports)
    overdue = {worker for worker, report in reports.items() if report.seconds >= limit}
    suspects = reports.keys() - waiting
    if len(suspects) > 1:  # Those in an unknown state may be waiting for another suspect.
        suspects = {worker for worker in suspects if reports[worker].waiting is False}
    # Workers that are all busy, for example with an evaluation, do not stand out from each other.
    stands_out = bool(waiting) or len(reports) < present or present == 1
    # A worker in an unknown state may also be waiting for one that is making progress.
    is_clear = len(reports) == present or all(reports[worker].waiting is False for worker in suspects)
    if stands_out and is_clear and (hung := suspects & overdue):
        return Stall(tuple(sorted(hung)), tuple(sorted(waiting)), reports)
    if overdue and len(overdue) == present and not awaits_replacement:
        return Stall((), tuple(sorted(waiting)), reports, tuple(sorted(ended)) if len(waiting) == present else ())
    return None


def _waiting(reports: Mapping[int, IdleReport]) -> set[int]:
    """Return the workers that are blocked on others, or have issued a collective that another of its group has not."""
    counts = {worker: report.collectives or {} for worker, report in reports.items()}
    least: dict[str, int] = {}
    for issued in counts.values():
        for group, count in issued.items():
            least[group] = min(count, least.get(group, count))
    ahead = {worker for worker, issued in counts.items() if any(n > least[group] for group, n in issued.items())}
    return ahead | {worker for worker, report in reports.items() if report.waiting}
