"""Combine the workers' reports, which arrive separately, into steps of the whole training."""

import statistics
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from paceline.telemetry.reported_step import ReportedStep
from paceline.telemetry.server.same_loss import MAX_OPEN
from paceline_core.diagnosis.measurements import Work

MIN_ARRIVALS = 100  # Steps whose arrivals wait for the reports, however many workers there are.


class MatchedStep(NamedTuple):
    """One step of all workers that took part."""

    number: int
    work: Mapping[int, Work]
    is_typical: bool  # It includes neither a process's start-up nor a change of the members.
    waits: Mapping[int, float] = {}  # The seconds of each worker's `wait` phase.


class LockstepMatching:
    """A matcher of steps by number, for a training in which every step waits for all workers."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._open: dict[int, dict[int, tuple[Work, float, bool]]] = {}  # Step -> worker -> work, wait, is warming up.
        self._arrivals: dict[int, Mapping[int, float]] = {}
        self._members = world_size  # Of the last complete step.

    def arrived(self, step: int, arrivals: Mapping[int, float]) -> None:
        """Record when a step's gradients arrived at server 0."""
        self._arrivals[step] = arrivals
        if len(self._arrivals) > max(MIN_ARRIVALS, MAX_OPEN // self._world_size):
            del self._arrivals[next(iter(self._arrivals))]

    def add(self, worker: int, rows: Sequence[ReportedStep], left_out: Set[int]) -> list[MatchedStep]:
        """Add a worker's steps, and return those that all workers but the `left_out` ones have now reported."""
        matched = []
        for row in rows:
            entries = self._open.setdefault(row.step, {})
            entries[worker] = row.work(), row.phases.get("wait", 0.0), row.is_warm_up
            if len(entries) + len(left_out - entries.keys() if left_out else ()) >= self._world_size:
                matched.append(self._complete(row.step))
            elif len(self._open) > MAX_OPEN:
                del self._open[next(iter(self._open))]
        return matched

    def _complete(self, number: int) -> MatchedStep:
        entries = self._open.pop(number)
        work = {worker: entry[0] for worker, entry in entries.items()}
        arrivals = self._arrivals.pop(number, None)
        if arrivals is not None and arrivals.keys() == work.keys():
            work = _with_transit(work, arrivals)
        is_typical = len(entries) == self._members and not any(entry[2] for entry in entries.values())
        self._members = len(entries)
        return MatchedStep(number, work, is_typical, {worker: entry[1] for worker, entry in entries.items()})


def _with_transit(step: Mapping[int, Work], arrivals: Mapping[int, float]) -> dict[int, Work]:
    """Charge a gradient that arrived later than its worker's own work explains to that worker's link."""
    delays = {worker: arrivals[worker] - work.own for worker, work in step.items()}
    usual = statistics.median_low(delays.values())
    transit = {worker: min(max(0.0, delays[worker] - usual), work.wait) for worker, work in step.items()}
    return {w: work._replace(link=work.link + transit[w], wait=work.wait - transit[w]) for w, work in step.items()}


class AverageMatching:
    """A matcher for workers that step at their own pace. Its steps consist of each worker's latest average."""

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._latest: dict[int, Work] = {}
        self._unmatched = 0  # The steps of single workers since the last match.

    def add(self, worker: int, rows: Sequence[ReportedStep], left_out: Set[int]) -> list[MatchedStep]:
        """Add a worker's steps, and return one match for each `world_size` steps, once all workers have reported."""
        works = [row.work() for row in rows if not row.is_warm_up]
        if not works:
            return []
        self._latest[worker] = Work(*map(statistics.fmean, zip(*works, strict=True)))
        self._unmatched += len(works)
        if len(self._latest) + len(left_out - self._latest.keys() if left_out else ()) < self._world_size:
            return []
        count, self._unmatched = divmod(self._unmatched, self._world_size)
        return [MatchedStep(rows[-1].step, self._latest.copy(), True)] * count if count else []
