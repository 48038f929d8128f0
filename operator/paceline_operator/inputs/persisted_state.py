"""The operator's state for a training, persisted in the resource's status to survive operator restarts. Pure."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import islice
from typing import Any

from paceline_core.failures.repetition import Repetition
from paceline_core.lifecycle.injection import Injection
from paceline_core.reporting.number_ranges import numbers, ranges
from paceline_core.spec import MAX_WORKERS
from paceline_operator.inputs import node_records
from paceline_operator.inputs.node_records import NodeRecord
from paceline_operator.inputs.pod_view import ENDED, LONGEST_NUMBER, Pod, seconds
from paceline_operator.inputs.timestamps import text, whole
from paceline_operator.objects.pod_templates import Templates

KEPT_FAILURES = 10
# Users can write any number into the status, but the next incarnation must still be readable from a pod.
MAX_INCARNATION = 10 ** (LONGEST_NUMBER - 1)
BACKOFF_RESET_SECONDS = 600.0  # Backoff resets after this long without a failure.
# Consecutive failures that cause no backoff: the first one, or the first few that are not the training's fault.
UNDELAYED_FAILURES = 1
UNDELAYED_DISRUPTIONS = 3
FIRST_DELAY_SECONDS = 1.0
LONGEST_DELAY_SECONDS = 300.0
TRAINING = "training"  # The scope of a failure that restarts the whole training.


@dataclass(frozen=True)
class Failure:
    """One recorded failure or loss of a pod, or of the whole training."""

    scope: str  # TRAINING, or the replica that is replaced individually.
    replica: str
    uid: str  # The pod's UID. Empty if the pod disappeared before its failure was seen.
    attempt: int
    reason: str
    message: str
    time: float
    counted: bool  # Counts against backoffLimit. Disruptions by the cluster do not.
    node: str = ""

    def delay(self, in_a_row: int) -> float:
        """Return the backoff in seconds before this failure's scope is retried."""
        delayed = in_a_row - (UNDELAYED_FAILURES if self.counted else UNDELAYED_DISRUPTIONS)
        return backoff(delayed, FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS) if delayed > 0 else 0.0

    def to_json(self) -> dict[str, Any]:
        """Serialize the failure for the status."""
        fields = {name: value for name, value in self.__dict__.items() if name != "node" or value}
        return {**fields, "time": text(self.time)}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "Failure":
        """Parse a failure from the status."""
        return cls(**{**value, "time": seconds(value["time"]) or 0.0})


@dataclass(frozen=True)
class Delay:
    """The backoff of one scope: its consecutive failures and the earliest retry time."""

    count: int
    until: float
    incarnation: int = 0  # The highest incarnation among this scope's failed pods.

    def left(self, now: float) -> float:
        """Return the seconds left to wait, or 0 if `until` is so far off that a fast clock must have written it."""
        left = self.until - now
        return left if left <= LONGEST_DELAY_SECONDS + 1 else 0.0  # `until` is rounded up to whole seconds.


@dataclass(frozen=True)
class SlowPod:
    """The pod that the training reports as its straggler, and since when, on the operator's clock."""

    uid: str
    since: float


@dataclass(frozen=True)
class EndedServers:
    """The servers, or the coordinator, that have succeeded in this attempt. Their pods may be removed."""

    ordinals: frozenset[int]
    time: float  # When the last of them ended.
    message: str  # The termination message of the control server, which holds its summary.

    def to_json(self) -> dict[str, Any]:
        """Serialize the record for the status."""
        return {"ordinals": ranges(self.ordinals), "time": text(self.time), "terminationMessage": self.message}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "EndedServers":
        """Parse the record from the status."""
        time = seconds(value.get("time")) or 0.0
        return cls(_ordinals(value.get("ordinals", "")), time, value.get("terminationMessage", ""))


@dataclass(frozen=True)
class PersistedState:
    """A training's state, always written before it is acted on. Times are seconds since the epoch."""

    start: float | None = None  # First start, or the last resume from suspension. activeDeadlineSeconds counts from it.
    attempt: int = 0
    attempt_start: float = 0.0
    formed: bool = False  # All pods of this attempt have existed.
    joined: bool = False  # All workers of this attempt have joined.
    trained: bool = False  # All workers of an earlier attempt joined.
    ended: frozenset[int] = frozenset()  # Workers of this attempt whose scripts have succeeded.
    ended_time: float | None = None  # When the last of them ended.
    ended_servers: EndedServers | None = None  # Dropped when the training finishes.
    suspended: bool = False
    workers: int | None = None  # Number of worker pods in this attempt.
    templates: Templates | None = None  # Those of this attempt's pods.
    scalings: int = 0  # The number of times that the worker count changed between attempts.
    in_place_restarts: int = 0  # The number of attempts that kept pods of the attempt before.
    restarts: int = 0  # Failures that count against backoffLimit.
    # role -> reason -> restarts, including those that do not count against backoffLimit
    restarts_by_reason: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    failures: tuple[Failure, ...] = ()
    repetition: Repetition | None = None
    delays: Mapping[str, Delay] = field(default_factory=dict)
    start_retry: str = ""  # While the started pods of this attempt are being deleted: which pod they waited for.
    slow_starts: int = 0  # The number of times that pods timed out waiting for one that its node was starting.
    nodes: tuple[NodeRecord, ...] = ()
    slow_pod: SlowPod | None = None
    injection: Injection | None = None  # Set if the pods get a copy of Paceline.
    result: str | None = None  # Succeeded or Failed
    reason: str = ""  # Reason for the result.
    message: str = ""
    completion: float | None = None
    generation: int = 0  # The resource's generation when the training finished.

    @property
    def lost_pods(self) -> int:
        """Return the total number of pods that needed replacing, for any reason."""
        return sum(sum(counts.values()) for counts in self.restarts_by_reason.values())

    @property
    def generation_of_pods(self) -> int:
        """Return the number of restarts that recreated all pods, which excludes in-place restarts."""
        return self.attempt - self.in_place_restarts

    @classmethod
    def from_status(cls, status: Mapping[str, Any]) -> "PersistedState":
        """Parse the state from a resource's status, as written by `to_status`."""
        scoped = ((scope, d) for d in status.get("delays", ()) for scope in _scopes(d["scope"]))
        delays = {
            scope: Delay(d["count"], seconds(d["until"]) or 0.0, min(d.get("incarnation", 0), MAX_INCARNATION))
            for scope, d in islice(scoped, 2 * MAX_WORKERS)  # There are far fewer servers than workers.
        }
        ended = status.get("phase") in ENDED  # Users can write a completionTime into a running training.
        result = status["phase"] if ended and status.get("completionTime") else None
        slow = status.get("slowPod")
        repeated = status.get("repetition")
        return cls(
            start=seconds(status.get("startTime")),
            attempt=status.get("attempt", 0),
            attempt_start=seconds(status.get("attemptTime")) or 0.0,
            formed=status.get("formed", False),
            joined=status.get("joined", False),
            trained=status.get("trained", False),
            ended=_ordinals(status.get("endedWorkers", "")),
            ended_time=seconds(status.get("endedTime")),
            ended_servers=EndedServers.from_json(status["endedServers"]) if "endedServers" in status else None,
            suspended=status.get("phase") == "Suspended",
            workers=status.get("attemptWorkers"),
            scalings=status.get("scalings", 0),
            in_place_restarts=status.get("inPlaceRestarts", 0),
            restarts=status.get("restarts", 0),
            restarts_by_reason=status.get("restartsByReason", {}),
            failures=tuple(Failure.from_json(f) for f in status.get("failures", ())),
            repetition=Repetition(**{**repeated, "since": seconds(repeated["since"])}) if repeated else None,
            templates=Templates(**status["attemptTemplates"]) if "attemptTemplates" in status else None,
            delays=delays,
            start_retry=status.get("startRetry", ""),
            slow_starts=status.get("slowStarts", 0),
            nodes=node_records.from_status(status.get("nodes", ())),
            slow_pod=SlowPod(slow["uid"], seconds(slow["since"]) or 0.0) if slow else None,
            injection=Injection.from_status(status["injection"]) if "injection" in status else None,
            result=result,
            reason=status.get("reason", "") if result else "",
            message=status.get("message", "") if result else "",
            completion=seconds(status["completionTime"]) if result else None,
            generation=status.get("observedGeneration", 0) if result else 0,
        )

    def to_status(self) -> dict[str, Any]:
        """Serialize the state for the status. Phase, reason and message are set from the decision."""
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
                for scope, d in _grouped(self.delays)
            ],
        }
        times = {
            "startTime": self.start,
            "attemptTime": self.attempt_start or None,
            "endedTime": self.ended_time,
            "completionTime": self.completion,
        }
        optional = {
            "inPlaceRestarts": self.in_place_restarts,
            "attemptTemplates": self.templates and asdict(self.templates),
            "repetition": self.repetition and asdict(self.repetition) | {"since": text(self.repetition.since)},
            "endedServers": self.ended_servers and self.ended_servers.to_json(),
            "startRetry": self.start_retry,
            "slowStarts": self.slow_starts,
            "nodes": [record.to_json() for record in self.nodes],
            "injection": self.injection and self.injection.to_status(),
            "slowPod": self.slow_pod and {"uid": self.slow_pod.uid, "since": text(self.slow_pod.since)},
        }
        out |= {name: value for name, value in optional.items() if value}
        if self.workers is not None:
            out["attemptWorkers"] = self.workers
        return out | {name: text(value) for name, value in times.items() if value is not None}

    def failed(self, failures: Sequence[Failure], pods: Sequence[Pod]) -> "PersistedState":
        """Return the state with these failures and their backoffs recorded. `pods` must be all existing pods.

        A replica's count of consecutive failures is kept until its replacement pod exists, which then carries it.
        """
        pods_by_uid = {p.uid: p for p in pods}
        newest = {p.replica: p.incarnation or 0 for p in pods}
        delays = {scope: delay for scope, delay in self.delays.items() if newest.get(scope, -1) <= delay.incarnation}
        for failure in failures:
            pod = pods_by_uid.get(failure.uid)
            before = delays.get(failure.scope)
            count = 1 + _in_a_row(failure, before, pod)
            incarnation = max(before.incarnation if before else 0, (pod and pod.incarnation) or 0)
            wait = failure.delay(count) or -1.0  # -1 keeps "no wait" from being rounded up to the next second.
            delays[failure.scope] = Delay(count, failure.time + wait, incarnation)
        return replace(
            self,
            # Keep the earliest failures of a large batch, because the first one is the root cause.
            failures=(*self.failures, *failures[:KEPT_FAILURES])[-KEPT_FAILURES:],
            restarts=self.restarts + sum(failure.counted for failure in failures),
            delays=delays,
        )

    def retrying_by(self, time: float) -> "PersistedState":
        """Return a copy of the state in which every backoff ends at `time` or earlier."""
        return replace(self, delays={scope: replace(d, until=min(d.until, time)) for scope, d in self.delays.items()})

    def incarnation(self, replica: str, now: float) -> int:
        """Return the incarnation of a replica's next pod: a number that orders the replica's pods in an attempt.

        It exceeds those of earlier pods, even if the operator has no record of them or its clock is wrong.
        """
        last = self.delays.get(replica)
        return max(0 if last is None else last.incarnation + 1, int(now - self.attempt_start))

    def in_a_row(self, replica: str) -> int:
        """Return the number of consecutive failures before a replica's next pod."""
        return self.delays[replica].count if replica in self.delays else 0

    def restarted(self, role: str, reason: str) -> "PersistedState":
        """Return a copy of the state with one more restart counted for this role and reason.

        These counts are stored separately, because `failures` keeps only the newest entries.
        """
        counts = self.restarts_by_reason.get(role, {})
        counts = {**counts, reason: counts.get(reason, 0) + 1}
        return replace(self, restarts_by_reason={**self.restarts_by_reason, role: counts})

    def has_success_of(self, pod: Pod) -> bool:
        """Return True if the success of this pod's replica is recorded."""
        if pod.is_worker:
            return pod.ordinal in self.ended
        return self.ended_servers is not None and pod.ordinal in self.ended_servers.ordinals

    def has_failure_of(self, pod: Pod) -> bool:
        """Return True if this pod's failure is already recorded.

        A failure from before the pod's in-place restart does not count.
        """
        of_replica = self.delays.get(pod.replica)
        if of_replica is not None and pod.attempt == self.attempt and (pod.incarnation or 0) <= of_replica.incarnation:
            return True
        return any(f.uid == pod.uid and f.attempt == pod.attempt for f in self.failures)

    @property
    def broken(self) -> Failure | None:
        """Return the failure that ended this attempt, if any."""
        return next((f for f in self.failures if f.scope == TRAINING and f.attempt == self.attempt), None)

    def reset(self, workers: int) -> "PersistedState":
        """Return a fresh state that keeps only `scalings`: existing certificates may be for another worker count."""
        return PersistedState(scalings=self._scalings_with(workers))

    def _scalings_with(self, workers: int) -> int:
        return self.scalings + (self.workers not in (None, workers))

    def next_attempt(self, now: float, workers: int) -> "PersistedState":
        """Return the state for a new attempt with `workers` worker pods."""
        state = replace(self, attempt=self.attempt + 1, attempt_start=now, suspended=False, workers=workers)
        state = replace(state, scalings=self._scalings_with(workers), start_retry="", slow_pod=None, ended_servers=None)
        state = replace(state, delays={scope: delay for scope, delay in self.delays.items() if scope == TRAINING})
        return replace(
            state, trained=self.trained or self.joined, formed=False, joined=False, ended=frozenset(), ended_time=None
        )


def _in_a_row(failure: Failure, before: Delay | None, pod: Pod | None) -> int:
    """Return the number of consecutive earlier failures of the same scope since the backoff was last reset."""
    if before is not None:
        return before.count if failure.time - before.until <= BACKOFF_RESET_SECONDS else 0
    alone = pod is not None and failure.scope == pod.replica
    return pod.failures if pod and alone and failure.time - pod.created <= BACKOFF_RESET_SECONDS else 0


def _grouped(delays: Mapping[str, Delay]) -> Iterable[tuple[str, Delay]]:
    """Group a role's replicas with equal delays into ranges, such as worker-3-302. A node failure hits many at once."""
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
    """Parse ranges of replica ordinals, such as 0-3.

    Return an empty set if they are invalid or too large. The size is limited because eight characters can name a
    million replicas.
    """
    try:
        return numbers(written, MAX_WORKERS)
    except ValueError:
        return frozenset()


def backoff(times: int, first: float, longest: float) -> float:
    """Return the exponential backoff in seconds after `times` consecutive failures, for any `times`."""
    doublings = min(times - 1, math.ceil(math.log2(longest / first)))  # 2 ** 1024 overflows a float.
    return min(longest, first * 2.0**doublings)
