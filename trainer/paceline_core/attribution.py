"""Straggler attribution: which worker delays the others, why, and at what cost. Times are seconds on one clock.

A worker's *arrival lag* in a round is how long after the median arrival its gradient arrived. A ring has no receiver,
so there the lag is how much less than the median the worker waited for the others in the same step. A worker's *cost*
is the fraction of time that would be saved if it were as fast as the next slowest: the gap between the last two
arrivals, summed over the rounds in which it came last. This module is pure.
"""

import statistics
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

# The window of recent rounds. A straggler is flagged after about 6 s, and cleared 14 s after it recovers.
WINDOW_SECONDS = 20.0
MIN_ROUNDS = 20  # Rounds needed for a verdict.
MAX_ROUNDS = 1000  # The most rounds in a window.
SHARE = 0.5  # A straggler must cause more than this fraction of all lag.
LAG_OF_ROUND = 0.2  # A straggler's lag must exceed this fraction of a round's duration.
SLOW = 1.25  # A worker is slow, or stale, above this multiple of the other workers' median.
EXPLAINED = 0.5  # A cause is reported if it explains at least this fraction of the lag.
PHASES = ("data", "forward", "backward", "encode", "send", "wait", "receive", "apply", "checkpoint", "other")
WAITING = ("wait", "receive")  # Phases in which a worker depends on others.


class Cause(StrEnum):
    """The part of a step in which a slow worker loses time."""

    DATA = "data"
    COMPUTE = "compute"
    SEND = "send"
    UNKNOWN = "unknown"


PARTS = {
    Cause.DATA: ("data",),
    Cause.COMPUTE: ("forward", "backward", "apply", "checkpoint", "other"),
    Cause.SEND: ("encode", "send"),
}


@dataclass(frozen=True)
class Round:
    """One update that waited for all workers."""

    lags: Mapping[int, float]  # Seconds, by worker.
    seconds: float  # Time since the previous update.
    waited: float  # From the median arrival to the last: the time that a typical worker lost.
    spread: float  # From the first arrival to the last.
    last: int  # The worker that arrived last.
    gap: float  # From the second-to-last arrival to the last.
    at: float = 0.0  # The time at which the round ended.


@dataclass(frozen=True)
class Verdict:
    """A straggler, with its lag and its cost."""

    worker: int
    lag_share: float  # Its fraction of all workers' lag.
    lag_seconds: float  # Its mean lag per round.
    round_seconds: float
    cost: float  # Fraction of the throughput, from 0 to 1.


def by_arrival(arrivals: Mapping[int, float], since: float, at: float) -> Round:
    """Build a round from the gradient arrival times of at least two workers, measured on one clock."""
    median = statistics.median(arrivals.values())
    lags = {worker: max(0.0, time - median) for worker, time in arrivals.items()}
    last, gap = _last(arrivals)
    latest = max(arrivals.values())
    return Round(lags, at - since, latest - median, latest - min(arrivals.values()), last, gap, at)


def by_wait(waits: Mapping[int, float], seconds: float, at: float) -> Round:
    """Build a round from how long each of at least two workers waited in one step of a ring."""
    median = statistics.median(waits.values())
    lags = {worker: max(0.0, median - wait) for worker, wait in waits.items()}
    last, gap = _last({worker: -wait for worker, wait in waits.items()})
    shortest = min(waits.values())
    return Round(lags, seconds, median - shortest, max(waits.values()) - shortest, last, gap, at)


def _last(times: Mapping[int, float]) -> tuple[int, float]:
    (before, _), (latest, last) = sorted(((t, w) for w, t in times.items()))[-2:]
    return last, latest - before


class Tally:
    """Running sums over rounds, from which a round can also be subtracted."""

    def __init__(self) -> None:
        self.lag = Counter[int]()
        self.gap = Counter[int]()
        self.last = Counter[int]()
        self.rounds = 0
        self.seconds = 0.0
        self.waited = 0.0

    def add(self, round_: Round, sign: int = 1) -> None:
        """Add a round, or subtract it if `sign` is -1."""
        for worker, lag in round_.lags.items():
            self.lag[worker] += sign * lag  # type: ignore[assignment]
        self.gap[round_.last] += sign * round_.gap  # type: ignore[assignment]
        self.last[round_.last] += sign
        self.rounds += sign
        self.seconds += sign * round_.seconds
        self.waited += sign * round_.waited

    def verdict(self) -> Verdict | None:
        """Return the straggler, if one worker causes most of the lag and that lag is a significant part of a round."""
        total = sum(self.lag.values())
        if self.rounds < MIN_ROUNDS or total <= 0 or self.seconds <= 0:
            return None
        worker = max(self.lag, key=self.lag.__getitem__)
        share = self.lag[worker] / total
        mean_lag = self.lag[worker] / self.rounds
        duration = self.seconds / self.rounds
        if share <= SHARE or mean_lag <= LAG_OF_ROUND * duration:
            return None
        return Verdict(worker, share, mean_lag, duration, min(1.0, max(0.0, self.gap[worker] / self.seconds)))


class Lags:
    """Lag tallies for a window of recent rounds and for the whole run."""

    def __init__(self) -> None:
        self.recent = Tally()
        self.whole = Tally()
        self._rounds: deque[Round] = deque()

    def add(self, round_: Round) -> None:
        """Add a round and drop old ones from the window, but keep MIN_ROUNDS however slow the steps are."""
        self._rounds.append(round_)
        self.recent.add(round_)
        self.whole.add(round_)
        while len(self._rounds) > MAX_ROUNDS or (
            len(self._rounds) > MIN_ROUNDS and self._rounds[0].at < round_.at - WINDOW_SECONDS
        ):
            self.recent.add(self._rounds.popleft(), sign=-1)


def cause(worker: int, phases: Mapping[int, Mapping[str, float]], late: float | None = None) -> Cause:
    """Return the part of a worker's step that is slower than the others', given each worker's mean seconds per phase.

    `late` is the lag to explain, in seconds. It defaults to the worker's total excess time over the others.
    """
    return causes([worker], phases, late)[worker]


def causes(
    workers: Iterable[int], phases: Mapping[int, Mapping[str, float]], late: float | None = None
) -> dict[int, Cause]:
    """Return the `cause` of each of these workers, with one pass over all phases."""
    times = {c: sorted(_sum(step, parts) for step in phases.values()) for c, parts in PARTS.items()}

    def of(worker: int) -> Cause:
        if worker not in phases or len(phases) < 2:
            return Cause.UNKNOWN
        own = {c: _sum(phases[worker], parts) for c, parts in PARTS.items()}
        excess = {c: own[c] - _median_without(own[c], times[c]) for c in PARTS}
        most = max(excess, key=lambda c: excess[c])
        wanted = sum(max(0.0, e) for e in excess.values()) if late is None else late
        return most if excess[most] > 0 and excess[most] >= EXPLAINED * wanted else Cause.UNKNOWN

    return {worker: of(worker) for worker in workers}


def own_seconds(phases: Mapping[str, float]) -> float:
    """Return the seconds of a step in which the worker does not depend on others."""
    return sum(seconds for phase, seconds in phases.items() if phase not in WAITING)


def outstanding(values: Mapping[int, float | None], at_least: float) -> set[int]:
    """Return the workers whose value exceeds the others' median by the factor SLOW and by more than `at_least`."""
    known = {worker: value for worker, value in values.items() if value is not None}
    if len(known) < 2:
        return set()
    ordered = sorted(known.values())
    usual = {worker: _median_without(value, ordered) for worker, value in known.items()}
    return {w for w, value in known.items() if value > SLOW * usual[w] and value - usual[w] > at_least}


def _sum(phases: Mapping[str, float], parts: Iterable[str]) -> float:
    return sum(phases.get(part, 0.0) for part in parts)


def _median_without(value: float, ordered: Sequence[float]) -> float:
    """Return the median of at least two sorted values, leaving out one occurrence of `value`."""
    index = bisect_left(ordered, value)
    others = len(ordered) - 1
    return statistics.fmean(ordered[i if i < index else i + 1] for i in ((others - 1) // 2, others // 2))
