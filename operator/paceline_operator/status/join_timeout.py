"""Warn if no worker has joined within `startTimeoutSeconds` of the last pod's start. Pure.

The training's processes cannot detect this, because each starts its timer only when it joins. It is a warning and not a
failure, because a script may have a long setup.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from paceline_core.failures import launcher_hints, starts
from paceline_core.lifecycle.limits import START, Limit, words
from paceline_core.status import LauncherWarning
from paceline_operator.decisions import template_hints
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.training_answer import TrainingProgress

JOINING = "WorkersJoining"
NOBODY_JOINED = "NobodyJoined"


def seconds_left(observed: Observed, progress: TrainingProgress | None, status: Mapping[str, Any]) -> float | None:
    """Return the seconds until the warning is due, or None if the training is not waiting for its first worker."""
    deadline = _deadline(observed, progress, status) if status.get("reason") == JOINING else None
    return None if deadline is None else max(1.0, deadline - observed.now)


def warning(observed: Observed, progress: TrainingProgress | None, before: Mapping[str, Any]) -> LauncherWarning | None:
    """Return the warning that no worker has joined if the start timeout has passed, or else None."""
    deadline = _deadline(observed, progress, before)
    if deadline is None or observed.now < deadline:
        return None
    limit = words(Limit(observed.spec.run_policy.start_timeout_seconds, START))
    has_istio = template_hints.has_istio(observed)
    if progress is None and has_istio:  # Strict mutual TLS refuses the operator too.
        message = f"the training has not answered the operator within {limit}. {template_hints.ISTIO}"
        return LauncherWarning(launcher_hints.NOT_MEASURED, message)
    if observed.spec.runs_command:
        return LauncherWarning(launcher_hints.NOT_MEASURED, launcher_hints.NO_RANK + istio_note(observed, progress))
    message = launcher_hints.NOBODY_JOINED.format(limit=limit)
    return LauncherWarning(NOBODY_JOINED, f"{message}. {template_hints.ISTIO}" if has_istio else message)


def istio_note(observed: Observed, progress: TrainingProgress | None) -> str:
    """Return the sentence to append if ranks or launchers wait for each other behind Istio's sidecar, or ""."""
    is_waiting = progress is not None and starts.waits_for_peers(progress.start or "")
    return f". {template_hints.ISTIO}" if is_waiting and template_hints.has_istio(observed) else ""


def _deadline(observed: Observed, progress: TrainingProgress | None, status: Mapping[str, Any]) -> float | None:
    # A command trains without its coordinator too. Otherwise, only a report shows that nobody has joined.
    # But Istio's sidecar may be the reason why there is no report.
    if progress is None:
        is_alone = observed.spec.runs_command or template_hints.has_istio(observed)
    else:
        is_alone = not progress.has_workers
    ready = next((c for c in status.get("conditions", ()) if (c["type"], c["status"]) == ("Ready", "True")), None)
    if not is_alone or observed.state.joined or ready is None or status.get("attempt", 0) != observed.state.attempt:
        return None
    since = datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()
    return since + observed.spec.run_policy.start_timeout_seconds
