"""Find the root cause of a failed run among the failures that its processes reported."""

from collections.abc import Sequence
from typing import Any

from paceline.launcher.local.replica import Replica
from paceline.launcher.local.restarts import killed
from paceline_core import restart_policy


def root_cause(replicas: Sequence[Replica], retry_errors: bool = False) -> dict[str, Any] | None:
    """Return the earliest failure that no other failure caused, with the other failed replicas as its victims."""
    failed = sorted((r for r in replicas if r.code()), key=lambda r: r.ended or 0.0)
    failures = [(r, r.failure()) for r in failed if not r.stopped_by_runner]
    if not failures:
        return None
    replica, failure = next(((r, f) for r, f in failures if not f["victim"]), failures[0])
    kind = failure["kind"]
    message = failure["message"] if not kind else f"{kind}: {failure['message']}"
    is_transient = killed(replica) or bool(failure["victim"])
    return {
        "replica": replica.name,
        "message": message,
        "traceback": failure["traceback"],
        "victims": [r.name for r in replicas if r is not replica and r.code() != 0],
        "kind": kind,
        "victim": failure["victim"],
        "restart": is_transient or not restart_policy.is_permanent(kind, retry_errors=retry_errors),
    }


def runner_failure(replica: str, message: str) -> dict[str, Any]:
    """Return the record of a failure that the runner itself detected."""
    return {"replica": replica, "kind": "", "message": message, "traceback": "", "victims": [], "restart": False}
