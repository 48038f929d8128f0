"""Compute the RecordStored condition, which says how far behind the training's record is. Pure."""

from collections.abc import Mapping
from typing import Any

from paceline_core.manifest.record_policy import CONDITION
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState

Fact = tuple[bool | None, str, str]
BEHIND = "RecordBehind"
UP_TO_DATE = (True, "UpToDate", "the record is at most 30 s behind")
NOT_REPORTED = (
    None,
    "NotReported",
    "no pod has reported on the record yet; a trainer of release 0.4 or earlier writes none",
)


def decide(observed: Observed, state: PersistedState, before: Mapping[str, Any]) -> Fact | None:
    """Return the condition, or None if the training has no record."""
    if observed.record is None:
        return None
    reports = [
        (pod.replica, observed.record_states[pod.uid]) for pod in observed.pods if pod.uid in observed.record_states
    ]
    if behind := [(replica, report) for replica, report in reports if report.behind_seconds]:
        replica, worst = max(behind, key=lambda each: each[1].behind_seconds)
        others = f" and {len(behind) - 1} more" if len(behind) > 1 else ""
        delay = f"the record of {replica}{others} is at least {worst.behind_seconds} s behind"
        return False, BEHIND, f"{delay}, which does not affect the training: {worst.problem}"
    old = next((each for each in before.get("conditions", ()) if each["type"] == CONDITION), None)
    # A pod that has exited reports nothing, and what it had not stored is lost.
    has_exits = state.result is not None or any(not pod.runs and not pod.waits for pod in observed.pods)
    if old is not None and (not reports or (has_exits and old["reason"] == BEHIND)) and old["status"] != "Unknown":
        return old["status"] == "True", old["reason"], old["message"]
    if why := next(iter(observed.record.unmounted.values()), None):
        return False, "NotMounted", f"some pods store nothing, because the record is on {why}"
    return UP_TO_DATE if reports else NOT_REPORTED
