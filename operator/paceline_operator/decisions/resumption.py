"""Resuming from checkpoints: which attempts resume, and what the status says about the newest checkpoint. Pure."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline_core.diagnosis.attempt_progress import AttemptProgress
from paceline_core.diagnosis.ledger import Ledger, ScriptStart
from paceline_core.failures import ends
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest.checkpoint_policy import Resume
from paceline_core.reporting import status_fields
from paceline_core.reporting.timestamps import text
from paceline_core.spec import TrainingSpec
from paceline_core.status import CheckpointStatus
from paceline_core.story import wording
from paceline_operator.inputs import pod_ends, training_answer
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.status_parts import CheckpointFigures
from paceline_operator.inputs.training_answer import TrainingProgress

Object = dict[str, Any]
FROM_SCRATCH = "The training restarts from the beginning"


def resumes(observed: Observed) -> bool:
    """Return True if this attempt resumes from the newest checkpoint in the training's folder, if there is one.

    With `resume: Never`, servers refuse to start beside another training's checkpoints. The folder's contents are
    therefore known to be this training's own only after all workers have joined once.
    """
    policy = observed.spec.checkpoint
    return policy is not None and (policy.resume is Resume.AUTO or observed.state.trained)


def saves_when_stopped(observed: Observed, status: Mapping[str, Any]) -> bool:
    """Return True if stopping the pods saves a checkpoint.

    If checkpoints are optional, that is certain only once the training has saved one.
    """
    policy = observed.spec.checkpoint
    return policy is not None and (not policy.optional or _checkpoint(status).step is not None)


def needs_dry_run(observed: Observed) -> bool:
    """Return True if the script has shown that it needs a batch in every epoch, even those that a resume skips."""
    return pod_ends.kind(ends.BATCH_NEEDED) in observed.state.restarts_by_reason.get(Role.WORKER, {})


def report(observed: Observed, progress: TrainingProgress | None) -> CheckpointStatus | None:
    """Return the checkpoint status from the training's live report, or else from a termination message, or None."""
    if progress:
        return progress.checkpoint
    return training_answer.checkpoint_at_failure([*observed.current, *observed.last_seen])


def figures(observed: Observed, progress: TrainingProgress | None, before: Mapping[str, Any]) -> Object:
    """Return the checkpoint part of the status. Without a report it keeps its values, even across attempts."""
    if observed.spec.checkpoint is None:
        return {}
    reported = report(observed, progress)
    if reported is None:
        kept = _checkpoint(before)
        return {"checkpoint": status_fields.write(replace(kept, transfer=None))} if "checkpoint" in before else {}
    checkpoint = CheckpointFigures(
        step=reported.step,
        time=None if reported.time is None else text(reported.time),
        updates_since=reported.updates_since,
        failed_saves=reported.failed,
        resumed_from=reported.resumed_from,
        transfer=reported.transfer.message if progress and reported.transfer else None,
    )
    return {"checkpoint": status_fields.write(checkpoint)}


def next_attempt(spec: TrainingSpec, status: Mapping[str, Any]) -> str:
    """Describe where the next attempt starts, as a sentence without a full stop."""
    if spec.runs_command:
        return "All commands start again"  # Only they know whether they have a checkpoint.
    if spec.checkpoint is None:
        return FROM_SCRATCH
    known = _checkpoint(status)
    if known.step is not None:
        # The number of repeated updates is known only from the last reports. An event gives it after the resume.
        return f"The training resumes from the checkpoint at step {known.step}"
    if "checkpoint" not in status and spec.checkpoint.resume is Resume.AUTO:
        return "The training resumes from its latest checkpoint, if there is one"
    return f"{FROM_SCRATCH}, because no checkpoint has been saved yet"


def after_suspension(status: Mapping[str, Any]) -> str:
    """Return the note on the checkpoint to append to a suspended training's message."""
    step = _checkpoint(status).step
    return "" if step is None else f", which resumes from the checkpoint at step {step}"


def this_attempt(progress: TrainingProgress | None, status: Mapping[str, Any], attempt: int) -> str:
    """Return the note on where it began, to append to a running training's message."""
    if (step := _checkpoint(status).resumed_from) is not None:
        return f"; this attempt resumed from the checkpoint at step {step}"
    start: AttemptProgress | ScriptStart | None = progress.attempt if progress else None
    if progress is None and "goodput" in status:
        latest = Ledger.from_status(status["goodput"]).latest
        start = latest if latest is not None and latest.attempt == attempt else None
    # Only a script that resumes by itself has an ID.
    began = wording.began(start.origin, start.first_step) if start is not None and start.id else ""
    return f"; this attempt {began}" if began else ""


def _checkpoint(status: Mapping[str, Any]) -> CheckpointFigures:
    return status_fields.read(CheckpointFigures, status.get("checkpoint", {}))
