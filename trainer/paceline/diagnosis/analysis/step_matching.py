"""Combine the workers' reports, which arrive separately, into steps of the whole training."""

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from paceline.diagnosis.analysis.same_loss import MAX_OPEN
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline_core.diagnosis.measurements import Work
from paceline_core.reporting.finiteness import NONFINITE

# Steps that wait for a worker's report: as many as hold this many entries, but enough for a few reporting periods.
OPEN_ENTRIES = 200_000
MIN_OPEN = 200
AVERAGED_STEPS = 20  # A worker's average covers about this many steps, or this many rounds of local steps:
AVERAGED_ROUNDS = 4


class ActiveWorkers(Protocol):
    """The interface through which the statistics ask which workers are training. Its methods must not take a lock."""

    left_out: set[int]  # The lost workers that the others train without.

    def is_training(self, worker: int) -> bool:
        """Return True if the worker has joined, and has neither finished nor been lost."""

    def all_train(self) -> bool:
        """Return True if every worker is training."""

    def total_steps(self) -> int | None:
        """Return the sum of the workers' declared steps, or None if one has declared none."""


class MatchedStep(NamedTuple):
    """One step of all workers that took part."""

    number: int
    work: Mapping[int, Work]
    is_typical: bool  # It includes neither a process's start-up nor a change of the members.
    waits: Mapping[int, float] = {}  # The seconds of each worker's `wait` phase.
    is_skipped: bool = False  # Its gradients were not finite, so it changed no weights.
    # The workers that were past their warm-up in a step that is not typical. They waited for a lost or a new worker.
    interrupted: Sequence[int] = ()


class LockstepMatching:
    """A matcher of steps by number, for a training in which every step waits for all workers."""

    def __init__(self, world_size: int, roster: ActiveWorkers) -> None:
        self._world_size = world_size
        self._roster = roster
        self._open: dict[int, dict[int, tuple[Work, float, bool]]] = {}  # Step -> worker -> work, wait, is warming up.
        self._arrivals: dict[int, Mapping[int, float]] = {}
        self._max_open = min(MAX_OPEN, max(MIN_OPEN, OPEN_ENTRIES // world_size))
        self._members = world_size  # Of the last complete step.

    def arrived(self, step: int, arrivals: Mapping[int, float]) -> None:
        """Record when a step's gradients arrived at server 0."""
        self._arrivals[step] = arrivals
        if len(self._arrivals) > self._max_open:
            del self._arrivals[next(iter(self._arrivals))]

    def add(self, worker: int, rows: Sequence[ReportedStep]) -> list[MatchedStep]:
        """Add a worker's steps, and return the steps that all workers, except dropped ones, have now reported."""
        left_out = self._roster.left_out
        matched = []
        for row in rows:
            entries = self._open.setdefault(row.step, {})
            entries[worker] = row.work(), row.phases.get("wait", 0.0), row.is_warm_up
            if len(entries) + len(left_out - entries.keys() if left_out else ()) >= self._world_size:
                matched.append(self._complete(row.step)._replace(is_skipped=row.reason == NONFINITE))
            elif len(self._open) > self._max_open:
                del self._open[next(iter(self._open))]
        return matched

    def _complete(self, number: int) -> MatchedStep:
        entries = self._open.pop(number)
        work = {worker: entry[0] for worker, entry in entries.items()}
        waits = {worker: entry[1] for worker, entry in entries.items()}
        warm = [worker for worker, entry in entries.items() if not entry[2]]
        is_typical = len(warm) == len(entries) == self._members
        self._members = len(entries)
        arrivals = self._arrivals.pop(number, None)
        if is_typical and arrivals is not None and arrivals.keys() == work.keys():
            work = _with_transit(work, arrivals)
        return MatchedStep(number, work, is_typical, waits, interrupted=() if is_typical else warm)


def _with_transit(step: Mapping[int, Work], arrivals: Mapping[int, float]) -> dict[int, Work]:
    """Return each worker's `Work`, with any unexplained delay of its gradient counted as link time, not as waiting.

    A delay is unexplained if the gradient arrived later than the worker's own work accounts for.
    """
    delays = {worker: arrivals[worker] - work.own for worker, work in step.items()}
    usual_delay = statistics.median_low(delays.values())
    usual_arrival = statistics.median_low(arrivals.values())
    charged = {}
    for worker, work in step.items():
        # A worker that has waited in an earlier collective has less work of its own, but does not arrive late.
        transit = max(0.0, min(delays[worker] - usual_delay, arrivals[worker] - usual_arrival, work.wait))
        charged[worker] = work._replace(link=work.link + transit, wait=work.wait - transit)
    return charged


class AverageMatching:
    """A matcher for workers that step at their own pace. Its steps consist of each worker's moving average."""

    def __init__(self, world_size: int, roster: ActiveWorkers, local_steps: int) -> None:
        self._world_size = world_size
        self._roster = roster
        self._memory = max(AVERAGED_STEPS, AVERAGED_ROUNDS * local_steps)
        self._averages: dict[int, tuple[Work, int]] = {}  # With the number of steps that each stands for.
        self._unmatched = 0  # The steps of single workers since the last match.

    def add(self, worker: int, rows: Sequence[ReportedStep]) -> list[MatchedStep]:
        """Add a worker's steps. For every `world_size` steps, return one `MatchedStep` of the workers' averages."""
        works = [row.work() for row in rows if not row.is_warm_up]
        if not works:
            return []
        before, weight = self._averages.get(worker, (works[0], 0))
        steps = weight + len(works)
        average = Work(*((old * weight + sum(new)) / steps for old, *new in zip(before, *works, strict=True)))
        self._averages[worker] = average, min(steps, self._memory)
        count, self._unmatched = divmod(self._unmatched + len(works), self._world_size)
        if not count:
            return []
        training = {rank for rank in range(self._world_size) if self._roster.is_training(rank)} | {worker}
        if not training <= self._averages.keys():  # A worker is still starting.
            return []
        return [MatchedStep(rows[-1].step, {rank: self._averages[rank][0] for rank in training}, True)] * count
