"""The operator's state of a training, persisted in the resource's status: a restart loses none of it. Pure."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import islice
from typing import Any

from paceline_core.number_ranges import numbers, ranges
from paceline_core.spec import MOST_WORKERS
from paceline_operator.decisions.observe import ENDED, LONGEST_NUMBER, Pod, seconds

KEPT_FAILURES = 10
MOST_INCARNATION = 10 ** (LONGEST_NUMBER - 1)  # people can write any: the next must be one that is read from a pod
CALM_SECONDS = 600.0  # without a failure, after which delays begin anew
# In a row, the first failure delays nothing, nor do the first few that are not the training's fault.
FREE, FREE_OF_FAULT = 1, 3
FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS = 1.0, 300.0
TRAINING = "training"  # the scope of a failure after which everything begins anew


@dataclass(frozen=True)
class Failure:
    """A pod that failed or was lost, or a training that did."""

    scope: str  # TRAINING, or the replica that is replaced alone
    replica: str
    uid: str  # of the pod; empty when it was gone before it was seen
    attempt: int
    reason: str
    message: str
    time: float
    counted: bool  # against backoffLimit; what the cluster does to pods is not

    def delay(self, in_a_row: int) -> float:
        """Seconds until its scope is tried again."""
        delayed = in_a_row - (FREE if self.counted else FREE_OF_FAULT)
        return backoff(delayed, FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS) if delayed > 0 else 0.0

    def to_json(self) -> dict[str, Any]:
        """For the status."""
        return {**self.__dict__, "time": text(self.time)}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "Failure":
        """From the status."""
        return cls(**{**value, "time": seconds(value["time"]) or 0.0})


@dataclass(frozen=True)
class Delay:
    """Failures in a row of one scope, and when it may be tried again."""

    count: int
    until: float
    incarnation: int = 0  # the greatest of pods of this scope that have failed

    def left(self, now: float) -> float:
        """Seconds to wait; none until a time so far away that a clock must have been ahead when it was written."""
        left = self.until - now
        return left if left <= LONGEST_DELAY_SECONDS + 1 else 0.0  # it is kept in whole seconds


@dataclass(frozen=True)
class PersistedState:
    """Written before it is acted upon. Times are seconds since the epoch."""

    start: float | None = None  # first pods, or the resumption; activeDeadlineSeconds counts from it
    attempt: int = 0
    attempt_start: float = 0.0
    formed: bool = False  # all pods of this attempt have existed
    joined: bool = False  # all workers of this attempt have joined
    trained: bool = False  # those of an earlier attempt have
    ended: frozenset[int] = frozenset()  # workers of this attempt whose scripts have ended well
    ended_time: float | None = None  # of the last of them
    suspended: bool = False
    workers: int | None = None  # pods of workers in this attempt
    scalings: int = 0  # how often an attempt had another number of them than the one before
    restarts: int = 0  # that count
    restarts_by_reason: Mapping[str, Mapping[str, int]] = field(default_factory=dict)  # role -> reason; all of them
    failures: tuple[Failure, ...] = ()
    delays: Mapping[str, Delay] = field(default_factory=dict)
    result: str | None = None  # Succeeded or Failed
    reason: str = ""  # of the result
    message: str = ""
    completion: float | None = None
    generation: int = 0  # of the resource, when it finished

    @property
    def lost_pods(self) -> int:
        """How many were to be replaced, for whatever reason."""
        return sum(sum(counts.values()) for counts in self.restarts_by_reason.values())

    @classmethod
    def from_status(cls, status: Mapping[str, Any]) -> "PersistedState":
        """Read what `to_status` wrote."""
        each = ((scope, d) for d in status.get("delays", ()) for scope in _scopes(d["scope"]))
        delays = {
            scope: Delay(d["count"], seconds(d["until"]) or 0.0, min(d.get("incarnation", 0), MOST_INCARNATION))
            for scope, d in islice(each, 2 * MOST_WORKERS)  # servers are far fewer
        }
        ended = status.get("phase") in ENDED  # people can write a time into the status of one that runs
        result = status["phase"] if ended and status.get("completionTime") else None
        return cls(
            start=seconds(status.get("startTime")),
            attempt=status.get("attempt", 0),
            attempt_start=seconds(status.get("attemptTime")) or 0.0,
            formed=status.get("formed", False),
            joined=status.get("joined", False),
            trained=status.get("trained", False),
            ended=_ordinals(status.get("endedWorkers", "")),
            ended_time=seconds(status.get("endedTime")),
            suspended=status.get("phase") == "Suspended",
            workers=status.get("attemptWorkers"),
            scalings=status.get("scalings", 0),
            restarts=status.get("restarts", 0),
            restarts_by_reason=status.get("restartsByReason", {}),
            failures=tuple(Failure.from_json(f) for f in status.get("failures", ())),
            delays=delays,
            result=result,
            reason=status.get("reason", "") if result else "",
            message=status.get("message", "") if result else "",
            completion=seconds(status["completionTime"]) if result else None,
            generation=status.get("observedGeneration", 0) if result else 0,
        )

    def to_status(self) -> dict[str, Any]:
        """The part of the status that is this state; phase, reason and message are set from the decision."""
        out: dict[str, Any] = {
            "attempt": self.attempt,
            "formed": self.formed,
            "joined": self.joined,
            "trained": self.trained,
            "endedWorkers": ranges(self.ended),
            "scalings": self.scalings,
            "restarts": self.restarts,
            "restartsByReason": {role: dict(counts) for role, counts in self.restarts_by_reason.items()},
            "failures": [f.to_json() for f in self.failures],
            "delays": [
                {"scope": scope, "count": d.count, "until": text(d.until), "incarnation": d.incarnation}
                for scope, d in _in_few(self.delays)
            ],
        }
        times = {
            "startTime": self.start,
            "attemptTime": self.attempt_start or None,
            "endedTime": self.ended_time,
            "completionTime": self.completion,
        }
        if self.workers is not None:
            out["attemptWorkers"] = self.workers
        return out | {name: text(value) for name, value in times.items() if value is not None}

    def failed(self, failures: Sequence[Failure], pods: Sequence[Pod]) -> "PersistedState":
        """Record failures, and when their scopes may be tried again; `pods`: all that there are.

        How often a replica has failed in a row is kept until there is another pod in its place, which has it then.
        """
        by_uid, newest = {p.uid: p for p in pods}, {p.replica: p.incarnation or 0 for p in pods}
        delays = {scope: it for scope, it in self.delays.items() if newest.get(scope, -1) <= it.incarnation}
        for failure in failures:
            pod, before = by_uid.get(failure.uid), delays.get(failure.scope)
            count = 1 + _in_a_row(failure, before, pod)
            incarnation = max(before.incarnation if before else 0, (pod and pod.incarnation) or 0)
            wait = failure.delay(count) or -1.0  # it is kept in whole seconds, and no wait is none
            delays[failure.scope] = Delay(count, failure.time + wait, incarnation)
        return replace(
            self,
            failures=(*self.failures, *failures[:KEPT_FAILURES])[-KEPT_FAILURES:],  # the first led to the others
            restarts=self.restarts + sum(it.counted for it in failures),
            delays=delays,
        )

    def incarnation(self, replica: str, now: float) -> int:
        """Of its next pod: greater than of those before, whatever the operator knows of them, or its clock says."""
        last = self.delays.get(replica)
        return max(0 if last is None else last.incarnation + 1, int(now - self.attempt_start))

    def in_a_row(self, replica: str) -> int:
        """How many pods of a replica have failed in a row, before its next."""
        return self.delays[replica].count if replica in self.delays else 0

    def restarted(self, role: str, reason: str) -> "PersistedState":
        """Count what begins anew because of a failure of a worker or server; `failures` keeps the newest alone."""
        counts = self.restarts_by_reason.get(role, {})
        counts = {**counts, reason: counts.get(reason, 0) + 1}
        return replace(self, restarts_by_reason={**self.restarts_by_reason, role: counts})

    def has_failure_of(self, pod: Pod) -> bool:
        """Whether the failure of this pod is recorded."""
        of_replica = self.delays.get(pod.replica)
        if of_replica is not None and pod.attempt == self.attempt and (pod.incarnation or 0) <= of_replica.incarnation:
            return True
        return any(f.uid == pod.uid for f in self.failures)

    @property
    def broken(self) -> Failure | None:
        """The failure that ended this attempt."""
        return next((f for f in self.failures if f.scope == TRAINING and f.attempt == self.attempt), None)

    def mended(self, workers: int) -> "PersistedState":
        """As if nothing had been, but that the certificates there are may be of another number of workers."""
        return PersistedState(scalings=self._scalings_with(workers))

    def _scalings_with(self, workers: int) -> int:
        return self.scalings + (self.workers not in (None, workers))

    def next_attempt(self, now: float, workers: int) -> "PersistedState":
        """Begin anew, with so many pods of workers."""
        anew = replace(self, attempt=self.attempt + 1, attempt_start=now, suspended=False, workers=workers)
        anew = replace(anew, scalings=self._scalings_with(workers))
        anew = replace(anew, delays={scope: it for scope, it in self.delays.items() if scope == TRAINING})
        return replace(
            anew, trained=self.trained or self.joined, formed=False, joined=False, ended=frozenset(), ended_time=None
        )


def _in_a_row(failure: Failure, before: Delay | None, pod: Pod | None) -> int:
    """How many failures of its scope were before this one, with no calm between them."""
    if before is not None:
        return before.count if failure.time - before.until <= CALM_SECONDS else 0
    alone = pod is not None and failure.scope == pod.replica
    return pod.failures if pod and alone and failure.time - pod.created <= CALM_SECONDS else 0


def _in_few(delays: Mapping[str, Delay]) -> Iterable[tuple[str, Delay]]:
    """Replicas of one role that have failed alike together, as worker-3-302: many fail at once when a node does."""
    alike: dict[tuple[str, Delay], list[int]] = {}
    for scope, delay in delays.items():
        if scope == TRAINING:
            yield scope, delay
            continue
        role, _, ordinal = scope.partition("-")
        alike.setdefault((role, replace(delay, until=whole(delay.until))), []).append(int(ordinal))
    for (role, delay), ordinals in alike.items():
        yield f"{role}-{ranges(ordinals)}", delay


def _scopes(written: str) -> Iterable[str]:
    if written == TRAINING:
        return [written]
    role, _, ordinals = written.partition("-")
    return [f"{role}-{ordinal}" for ordinal in sorted(_ordinals(ordinals))]


def _ordinals(written: str) -> frozenset[int]:
    """None of what the operator cannot have written: people can write a million in eight letters."""
    try:
        return numbers(written, MOST_WORKERS)
    except ValueError:
        return frozenset()


def backoff(times: int, first: float, longest: float) -> float:
    """Exponential backoff: seconds to wait after so many failures in a row, however many."""
    doublings = min(times - 1, math.ceil(math.log2(longest / first)))  # no float holds 2 ** 1024
    return min(longest, first * 2.0**doublings)


def whole(time: float) -> int:
    """A time as the status keeps it: whole seconds, rounded up so that waits are never cut short."""
    return math.ceil(time)


def text(time: float) -> str:
    """A time as Kubernetes writes it, in whole seconds."""
    return datetime.fromtimestamp(whole(time), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def exact(time: float) -> str:
    """A time with its milliseconds."""
    return datetime.fromtimestamp(time, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
