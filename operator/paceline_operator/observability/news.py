"""What is new in a status, as events for people. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from paceline_operator.decisions import checkpoint_condition, status

Object = Mapping[str, Any]
GOOD = ("PodsStarting", "WorkersJoining", "Training", "ServersEnding", "Suspended", "Scaling", "TrainingSucceeded")


def news(before: Object, after: Object) -> Iterator[tuple[str, str, str]]:
    """Normal or Warning, the reason and the message of each event."""
    quarantine, known = _condition(after, status.QUARANTINED), _condition(before, status.QUARANTINED)
    if quarantine["status"] == "True" and quarantine["message"] != known.get("message"):
        yield "Warning", quarantine["reason"], quarantine["message"]
    told = after["phase"] == "Running" and after["reason"] == quarantine["reason"]
    if (before.get("phase"), before.get("reason")) != (after["phase"], after["reason"]) and not told:
        yield "Normal" if after["reason"] in GOOD else "Warning", after["reason"], after["message"]
    for reason, message in checkpoint_condition.warnings(before, after):
        yield "Warning", reason, message
    was, is_now = _straggler(before), _straggler(after)
    condition = _condition(after, status.STRAGGLING)
    if is_now is not None and is_now != was:
        yield "Warning", condition["reason"], condition["message"]
    if was is not None and is_now is None and after["phase"] == "Running":
        yield "Normal", condition["reason"], f"{was} no longer makes the others wait"


def _straggler(of: Object) -> str | None:
    """The worker that makes the others wait."""
    return of.get("slowestWorker") if _condition(of, status.STRAGGLING).get("status") == "True" else None


def _condition(of: Object, name: str) -> Object:
    return next((c for c in of.get("conditions", ()) if c["type"] == name), {})
