"""Build the control server's output: the /status page, the final summary, and the status added to a failure."""

import time
from typing import Any

import msgspec
from msgspec.structs import replace

from paceline.training.control import worker_loss
from paceline.training.control.member import Member, ScriptActivity
from paceline.training.control.plane import ControlPlane
from paceline.training.control.worker_loss import Situation
from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin, Unsaved
from paceline_core.diagnosis.findings import Finding, names
from paceline_core.failures.states import Explanation
from paceline_core.reporting.number_ranges import ranges
from paceline_core.status import BriefFinding, CheckpointStatus, LostWorker, StallStatus, Status, Summary, WorkerStatus

REPORTED = 20  # The most reported values in a summary.
FINDINGS = 2  # The most findings in a summary.
DONE_LENGTH = 500  # The most characters in a summary's list of finished workers.


def current(plane: ControlPlane, stall: StallStatus | None = None, explanation: Explanation | None = None) -> Status:
    """Return the body of /status."""
    finished = plane.finished
    status = plane.statistics.status(is_running=not finished)
    situation = plane.situation()
    away = plane.absent
    for entry in status.workers:
        _fill_worker(entry, plane.membership.members[entry.worker], situation, entry.worker in away)
    status.missing = tuple(entry.worker for entry in status.workers if entry.state == ScriptActivity.WAITING)
    status.level = str(plane.metrics.level)
    status.updates_a_second = plane.history.updates_a_second
    status.finished = finished
    status.servers_end = situation.servers_end
    status.native = plane.unmodified
    status.advice = None if plane.unmodified else status.advice  # Other strategies need paceline.distribute().
    status.gpu_unused = plane.gpu_unused
    status.launcher_warning = plane.launcher_warning
    status.uptime_seconds = time.monotonic() - plane.started
    status.stall = stall
    status.explanation = explanation
    if plane.launch.spec.checkpoint is not None and not plane.unmodified:
        status.checkpoint = plane.checkpoints.status(status.version)
    if status.progress is not None and not plane.unmodified:
        status.progress = _of_distributed(status.progress, status, plane.launch.spec.ring)
    plane.finiteness.fill(status)
    return status


def _of_distributed(measured: AttemptProgress, status: Status, is_ring: bool) -> AttemptProgress:
    """Return the progress of a training whose checkpoints are Paceline's own. Like those, it counts updates."""
    saves = status.checkpoint or CheckpointStatus()
    first_step = saves.resumed_from or 0
    # A ring's update counts once all workers have reported it, which a killed one does not.
    step = max(first_step, status.version, measured.step if is_ring else 0)
    seconds = measured.seconds + measured.idle_seconds
    if saves.time is not None:
        seconds = min(seconds, max(0.0, time.time() - saves.time))
    return replace(
        measured,
        origin=str(StepOrigin.RESUMED if first_step else StepOrigin.STARTED_OVER),
        first_step=first_step,
        resumed_from=first_step,
        step=step,
        unsaved=Unsaved(steps=max(0, step - (saves.step or 0)), seconds=round(seconds, 3), last_save=saves.step),
    )


def code(plane: ControlPlane) -> dict[str, Any]:
    """Return the body of /code, which is too large to be a part of /status."""
    return {"views": plane.statistics.diagnosis.code_profile()}


def summary(status: Status) -> dict[str, Any]:
    """Return a short final summary. Kubernetes keeps 4096 bytes of a termination message."""
    workers = status.workers
    losses = [worker.loss for worker in workers if worker.loss is not None]
    done = ranges(worker.worker for worker in workers if worker.done)
    body = Summary(
        step=max(worker.step for worker in workers),
        version=status.version,
        skipped_updates=status.skipped_updates,
        loss=sum(losses) / len(losses) if losses else None,
        reported=dict([item for worker in workers for item in worker.reported.items()][:REPORTED]),
        findings=tuple(_brief(finding) for finding in status.overall_findings[:FINDINGS]),
        progress=_brief_progress(status),
        verdict=status.overall_verdict,
        goodput=status.goodput,
        checkpoint=status.checkpoint,
        loss_not_finite=status.loss_not_finite,
        weights_not_finite=status.weights_not_finite,
        health=status.health,
        gpu_unused=status.gpu_unused,
        ranks=status.ranks,
        launcher_warning=status.launcher_warning,
        done=done if len(done) <= DONE_LENGTH else "",
    ).to_json()
    body["done"] = body.pop("done")  # It may be long, and the kubelet cuts the end of the message.
    return body


def _brief_progress(status: Status) -> AttemptProgress | None:
    """Return the progress without the slow lines, for which a termination message has no room."""
    return status.progress and replace(status.progress, slow_lines=())


def _brief(finding: Finding) -> BriefFinding:
    fields: dict[str, Any] = vars(finding) | {"workers": names(finding.workers) if finding.workers else ""}
    return BriefFinding(**fields)


def at_failure(plane: ControlPlane) -> dict[str, Any]:
    """Return the progress and the checkpoint status that a failed server adds to its error, after an update."""
    version = plane.statistics.version
    if not (version and plane.launch.is_control_server):
        return {}
    saves = {"checkpoint": plane.checkpoints.status(version).to_json()} if plane.launch.spec.checkpoint else {}
    return saves | {"progress": msgspec.to_builtins(_brief_progress(current(plane)))}


def _fill_worker(entry: WorkerStatus, member: Member, situation: Situation, is_away: bool) -> None:
    """Set the fields of a worker's entry that come from its record."""
    activity = member.activity
    snapshot = member.snapshot
    if activity is ScriptActivity.LOST and member.lost is not None:
        incarnation, since = member.lost
        entry.lost = LostWorker(incarnation, round(time.monotonic() - since, 3))
    entry.state = str(activity)
    entry.away = is_away and activity is ScriptActivity.TRAINING
    entry.done = (member.is_done and activity is ScriptActivity.FINISHED) or member.is_dispensable
    entry.total_steps = member.total_steps or entry.total_steps
    if worker_loss.can_resume(member, situation):
        entry.kept_step = snapshot.step if snapshot else 0
