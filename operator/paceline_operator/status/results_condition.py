"""Compute the ResultsSaved condition, which exists only once something is known about the results. Pure."""

from collections.abc import Mapping
from typing import Any

from paceline_core.failures.ends import RESULTS_NOT_SAVED
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.results_policy import CONDITION, HELD_BYTES, Outcome
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Pod

Fact = tuple[bool | None, str, str]
USE_STORAGE = "submit with --storage to keep them"
# The condition's value and message for each outcome of a pod, worst first.
PROBLEMS: dict[str, tuple[bool | None, str]] = {
    Outcome.RETRYING: (
        False,
        f"{{}} cannot store its results, and retries for {Timeouts.results_retry / 60:g} minutes: fix the storage, or "
        "fetch them from the pod with `paceline download`",
    ),
    Outcome.UPLOAD_FAILED: (False, "{} could not store its results; its log has the cause"),
    Outcome.NOT_FETCHED: (False, f"the results of {{}} are lost, because no client fetched them; {USE_STORAGE}"),
    Outcome.TOO_LARGE: (False, f"the results of {{}} beyond {HELD_BYTES / 1e9:g} GB are lost; {USE_STORAGE}"),
    Outcome.BEHIND: (False, "{} {}"),
    Outcome.WITHHELD: (None, "{} {}"),
    Outcome.NOT_CONFIRMED: (None, "{} did not confirm that its results are saved; check them with `paceline download`"),
    Outcome.POSSIBLY_INCOMPLETE: (
        None,
        "the results are stored, but an earlier pod of {} was lost, and with it any changes since its last upload",
    ),
}
PASSING = (Outcome.RETRYING, Outcome.BEHIND, Outcome.WITHHELD)  # These last only while a pod reports them.


def decide(observed: Observed, state: PersistedState, before: Mapping[str, Any]) -> Fact | None:
    """Return the ResultsSaved condition's value, reason and message, or None if nothing is known yet.

    Lost results stay reported for the rest of the attempt, because the pod that shows them may be deleted.
    """
    conditions = before.get("conditions", ()) if state.attempt == before.get("attempt", 0) else ()
    old = next((c for c in conditions if c["type"] == CONDITION), None)
    pods = [p for p in observed.pods if p.attempt == state.attempt and (p.is_worker or not observed.spec.ring)]
    if before.get("phase") == "Succeeded":
        return old and ({"True": True, "False": False}.get(old["status"]), old["reason"], old["message"])
    outcomes = {p.replica: _outcome(p) for p in pods}
    if not observed.spec.stores_results:  # These pods were killed after their work, while they held their results.
        ended = [f"worker-{ordinal}" for ordinal in sorted(state.ended - PersistedState.from_status(before).ended)]
        ended += [p.replica for p in pods if not p.is_worker and state.result == "Succeeded"]
        outcomes |= {replica: Outcome.NOT_FETCHED for replica in ended if not outcomes.get(replica)}
    for outcome, (value, message) in PROBLEMS.items():
        if old is not None and old["reason"] == outcome and outcome not in PASSING:
            return value, old["reason"], old["message"]
        if replica := next((replica for replica, found in outcomes.items() if found == outcome), None):
            details = next((p.results_details for p in pods if p.replica == replica), "")
            return value, str(outcome), message.format(replica, details)
    return (True, str(Outcome.SAVED), "all pods have saved their results") if state.result == "Succeeded" else None


def _outcome(pod: Pod) -> str:
    details = pod.end.details if pod.end else {}
    if details.get("kind") == RESULTS_NOT_SAVED:
        return Outcome.UPLOAD_FAILED
    return pod.results or str(details.get("results") or (Outcome.NOT_CONFIRMED if pod.succeeded else ""))
