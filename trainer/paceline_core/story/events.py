"""The events of a training, as the operator or a local run has decided them.

The operator sends its events to some of the pods, which store them in the record. A local run writes them to its
folder. They are stored data: a key must stay, a new field needs a default, and unknown keys are ignored.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from paceline_core.bounds import Count
from paceline_core.diagnosis.ledger import MAX_STARTS, Ledger, RestartTimes
from paceline_core.failures.recorded import RecordedFailure
from paceline_core.reporting import status_fields, timestamps
from paceline_core.status import GoodputStatus

LATEST = 1e11  # The greatest Unix time, in the year 5138.
MAX_INCIDENTS = 1000  # The latest ones are kept, and as many attempts.
FAILURES_IN_STATUS = 10  # The latest ones.
MESSAGE_LENGTH = 2000
# What was done about an incident.
RESTARTED = "restart"  # All processes were restarted.
REPLACED = "replace"  # One process or pod was replaced, while the others kept running.
FAILED = "fail"  # The training ended.
WHOLE_TRAINING = "training"  # The scope of a failure in the status that affects all pods.

Time = Annotated[float, Meta(ge=0, le=LATEST)]


class Incident(Struct, frozen=True, omit_defaults=True):
    """One failure, hang or loss of a node, and the action that was taken."""

    time: Time  # When the action was decided.
    attempt: Count
    replica: str  # The pod or, in a local run, the process.
    action: str
    message: str = ""
    reason: str = ""
    node: str = ""
    counted: bool = True  # It counts against `runPolicy.backoffLimit`.
    # Only the pods or the local runner know the rest.
    new_node: str = ""  # The node on which the replica ran next, if that is another one.
    traceback: str = ""
    log: str = ""  # The replica's last lines before the incident.


class Attempt(Struct, frozen=True):
    """The start of one attempt."""

    number: Count
    started: Time


class Events(Struct, frozen=True, omit_defaults=True):
    """The attempts and incidents of a training, oldest first, its ledger, and its result once it has one."""

    attempts: Annotated[tuple[Attempt, ...], Meta(max_length=MAX_INCIDENTS)] = ()
    incidents: Annotated[tuple[Incident, ...], Meta(max_length=MAX_INCIDENTS)] = ()
    result: str = ""
    message: str = ""
    ended: Time | None = None
    ledger: Ledger | None = None  # Releases up to 0.5.0 store none.
    # A status has only the latest attempt.
    attempt_count: Count = 0
    started: Time | None = None
    image_digest: str = ""  # Of the workers' image. Only the kubelet knows it.

    @property
    def goodput(self) -> GoodputStatus | None:
        """Return the ledger's totals, or None if it has no steps."""
        ledger = self.ledger
        return ledger.goodput(max(len(self.attempts), self.attempt_count)) if ledger and ledger.starts else None


def merged(*parts: Events) -> Events:
    """Return all events of these parts, each once. Where they disagree, the later part wins."""
    attempts = {attempt.number: attempt for part in parts for attempt in part.attempts}
    incidents = {(each.time, each.attempt, each.replica): each for part in parts for each in part.incidents}
    concluded = next((part for part in reversed(parts) if part.result), Events())
    return replace(
        concluded,
        attempts=tuple(attempts[number] for number in sorted(attempts))[-MAX_INCIDENTS:],
        incidents=tuple(sorted(incidents.values(), key=lambda incident: incident.time))[-MAX_INCIDENTS:],
        ledger=_merged_ledgers([part.ledger for part in parts if part.ledger is not None]),
        attempt_count=max((part.attempt_count for part in parts), default=0),
        started=min((part.started for part in parts if part.started is not None), default=None),
        image_digest=next((part.image_digest for part in reversed(parts) if part.image_digest), ""),
    )


def _merged_ledgers(ledgers: Sequence[Ledger]) -> Ledger | None:
    """Return the latest version of a ledger, with the earlier starts and restarts that only the others still have."""
    ordered = sorted(ledgers, key=lambda ledger: ledger.until)
    starts = {(start.attempt, start.id): start for ledger in ordered for start in ledger.starts}
    kept = tuple(sorted(starts.values(), key=lambda start: start.began))[-MAX_STARTS:]
    restarts: dict[int, RestartTimes] = {}
    for restart in (each for ledger in ordered for each in ledger.restarts):
        # A restart advances while `until` stands still, so the version with the most times is the latest.
        restarts[restart.attempt] = max(restart, restarts.get(restart.attempt, restart), key=_noted_times)
    latest = tuple(restarts[attempt] for attempt in sorted(restarts))[-MAX_STARTS:]
    return dataclasses.replace(ordered[-1], starts=kept, restarts=latest) if ordered else None


def _noted_times(restart: RestartTimes) -> int:
    return sum(time is not None for time in (restart.stopped, restart.released, restart.running))


def of_status(status: Mapping[str, Any], image_digest: str = "") -> Events:
    """Return the events in a resource's status, which holds the current attempt and the last few failures."""
    has_ended = status.get("phase") in ("Succeeded", "Failed") and "completionTime" in status
    ended = _time(status["completionTime"]) if has_ended else None
    failed_at = ended if status.get("phase") == "Failed" else None
    attempts = (
        (Attempt(max(0, status.get("attempt", 0)), _time(status["attemptTime"])),) if "attemptTime" in status else ()
    )
    failures = (status_fields.read(RecordedFailure, failure) for failure in status.get("failures", ()))
    incidents = tuple(_incident(failure, failed_at) for failure in failures)
    ledger = ledger_of_status(status)
    known = Events(attempts, incidents[-MAX_INCIDENTS:], ledger=ledger, image_digest=image_digest)
    if attempts:
        known = replace(known, attempt_count=attempts[0].number + 1)
    if ledger is not None:
        known = replace(known, started=max(0.0, ledger.until - ledger.total - ledger.suspended_seconds))
    if not has_ended:
        return known
    return replace(known, result=status["phase"], message=status.get("message", "")[:MESSAGE_LENGTH], ended=ended)


def ledger_of_status(status: Mapping[str, Any]) -> Ledger | None:
    """Return the ledger in a status, unless a user has edited it out of its bounds."""
    with suppress(KeyError, TypeError, ValueError, msgspec.ValidationError):
        return msgspec.convert(msgspec.to_builtins(Ledger.from_status(status["goodput"])), Ledger)
    return None


def _incident(failure: RecordedFailure, failed_at: float | None) -> Incident:
    time = min(LATEST, max(0.0, failure.time))
    action = REPLACED
    if failure.scope == WHOLE_TRAINING:
        action = FAILED if time == failed_at else RESTARTED
    return Incident(
        time=time,
        attempt=max(0, failure.attempt),
        replica=failure.replica,
        action=action,
        message=failure.message[:MESSAGE_LENGTH],
        reason=failure.reason,
        node=failure.node,
        counted=failure.counted,
    )


def _time(text: str) -> float:
    return min(LATEST, max(0.0, timestamps.seconds_or_zero(text)))
