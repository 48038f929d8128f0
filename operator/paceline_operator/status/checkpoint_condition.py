"""Compute the CheckpointFailing condition and its events. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

from paceline_core.status import CheckpointStatus

Status = Mapping[str, Any]
TYPE = "CheckpointFailing"
FAILED = "CheckpointFailed"
VOLUME_UNSAFE = "CheckpointVolumeUnsafe"
SHORT_GRACE = "GracePeriodTooShort"
SEE_LOG = "see the log of server 0 or the coordinator for the cause"


def decide(report: CheckpointStatus | None, before: Status, volume_warning: str | None) -> tuple[bool, str, str]:
    """Return whether the latest save failed, with a reason and a message.

    `report` is None while the training does not respond. An existing failure is then kept unchanged.
    """
    previous = _condition(before)
    if report is None and previous.get("status") == "True":
        return True, FAILED, previous["message"]
    if report is not None and report.error is not None:
        newest = (
            "There is no checkpoint yet" if report.step is None else f"The latest checkpoint is from step {report.step}"
        )
        return True, FAILED, f"A checkpoint could not be saved: {(report.error or SEE_LOG).rstrip('.')}. {newest}."
    if report is not None and report.grace_warning:
        return False, SHORT_GRACE, report.grace_warning
    if previous.get("reason") == SHORT_GRACE and report is None:
        return False, SHORT_GRACE, previous["message"]
    if volume_warning is not None:
        return False, VOLUME_UNSAFE, volume_warning
    return False, "NoFailureReported", "no failure is reported for the latest checkpoint"


def warnings(before: Status, after: Status) -> Iterator[tuple[str, str]]:
    """Yield the reason and message of each Warning event: one for a series of failed saves, one for each risk."""
    old = _condition(before)
    new = _condition(after)
    if old.get("status") == "True":
        return
    failed = _failed_saves(after)
    if new.get("status") == "True":
        yield FAILED, new["message"]
    elif failed and failed != _failed_saves(before):
        yield FAILED, f"A checkpoint could not be saved ({failed} in this attempt): {SEE_LOG}."
    reason = new.get("reason")
    if reason in (VOLUME_UNSAFE, SHORT_GRACE) and old.get("reason") != reason and "completionTime" not in after:
        yield reason, new["message"]


def _failed_saves(status: Status) -> int:
    return int(status.get("checkpoint", {}).get("failedSaves", 0))


def _condition(status: Status) -> Status:
    return next((condition for condition in status.get("conditions", ()) if condition["type"] == TYPE), {})
