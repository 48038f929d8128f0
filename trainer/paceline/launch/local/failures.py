"""Explain the root cause of a failed attempt of a local run."""

from collections.abc import Sequence
from dataclasses import replace

import msgspec

from paceline.launch.local.replica import Replica
from paceline_core import versions
from paceline_core.failures.conclusion import failure_of
from paceline_core.failures.explanation import with_untested_torch
from paceline_core.failures.policy import FailureVerdict
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.result import Failure
from paceline_core.status import Status


def explained(
    verdict: FailureVerdict,
    replicas: Sequence[Replica],
    status: Status,
    runs_command: bool = False,
    warnings: Sequence[str] = (),
    hint: str | None = None,
) -> Failure:
    """Return the root cause, whose explanation ends with the `hint`.

    The run's `warnings` name an untested torch even if the failed process has left no record.
    """
    cause = verdict.cause
    failed = {end.replica for end in (cause, *verdict.others)}
    for replica in replicas:
        if replica.why_killed and replica.is_worker and replica.ordinal < len(status.workers):
            status.workers[replica.ordinal].memory = None  # The runner has killed it, so memory is no suspect.
    failure = failure_of(verdict, status, {r.name: r.code() == 0 for r in replicas if r.name not in failed})
    found = failure.explanation
    if runs_command and cause.kind and status.explanation:  # The replicas are not its ranks.
        found = replace(status.explanation, message=cause.message)
    elif runs_command or found is None:
        how = FailureCause.SIGNAL if cause.is_killed else FailureCause.EXIT
        found = Explanation(how, f"the command of {cause.replica} failed: {cause.message}")
    message = with_untested_torch(found.message, next(filter(None, map(versions.untested_in, warnings)), ""))
    for sentence in filter(None, (hint, verdict.reason and verdict.why)):
        message = f"{message.rstrip('.')}. {sentence}"
    return msgspec.structs.replace(failure, explanation=replace(found, message=message))


def runner_failure(replica: str, message: str) -> Failure:
    """Return the record of a failure that the runner itself detected."""
    return Failure(replica, message, explanation=Explanation(FailureCause.UNKNOWN, f"{replica}: {message}"))
