"""The control plane's public documents: /status, the final summary, and what a failed server leaves behind.

Operators of other releases read these, so their keys must stay.
"""

import statistics
import time
from typing import Any

from paceline.control import worker_loss
from paceline.control.finiteness_record import NonFiniteLoss
from paceline.control.member import Activity, Member
from paceline.control.plane import ControlPlane
from paceline.control.worker_loss import Situation
from paceline_core.diagnosis.findings import names
from paceline_core.number_ranges import ranges

REPORTED = 20  # The most reported values in a summary.
FINDINGS = 2  # The most findings in a summary.
DONE_LENGTH = 500  # The most characters in a summary's list of finished workers.


def current(plane: ControlPlane) -> dict[str, Any]:
    """Return the body of /status."""
    launch = plane.launch
    finished = plane.finished
    measured = plane.statistics.to_json(is_running=not finished)
    membership = plane.membership
    situation = plane.situation()
    away = plane.absent
    losses = plane.finiteness.losses
    workers = [
        entry | _record(membership.members[worker], situation, worker in away, losses.get(worker))
        for worker, entry in enumerate(measured["workers"])
    ]
    saves = launch.spec.checkpoint is not None and not plane.native
    return {
        "training": launch.training,
        "topology": str(launch.spec.topology),
        "strategy": launch.spec.mode,
        "level": str(plane.metrics.level),
        "updates_a_second": plane.history.updates_a_second,
        "finished": finished,
        "servers_end": situation.servers_end,
        "native": plane.native,
        "gpu_unused": plane.gpu_unused,
        "uptime_seconds": time.monotonic() - plane.started,
        "checkpoint": plane.checkpoints.to_json(measured["version"]) if saves else None,
        **plane.finiteness.to_json(),
        "missing": [entry["worker"] for entry in workers if entry["state"] == Activity.WAITING],
        **measured,
        "workers": workers,
    }


def code(plane: ControlPlane) -> dict[str, Any]:
    """Return the body of /code, which is too large to be a part of /status."""
    return {"views": plane.statistics.diagnosis.code_profile()}


def summary(plane: ControlPlane) -> dict[str, Any]:
    """Return a short final summary. Kubernetes keeps 4096 bytes of a termination message."""
    status = current(plane)
    workers = status["workers"]
    losses = [worker["loss"] for worker in workers if worker["loss"] is not None]
    done = ranges(worker["worker"] for worker in workers if worker["done"])
    return {
        "step": max(worker["step"] for worker in workers),
        "version": status["version"],
        "skipped_updates": status["skipped_updates"],
        "loss": statistics.fmean(losses) if losses else None,
        "reported": dict([item for worker in workers for item in worker["reported"].items()][:REPORTED]),
        "findings": [_brief(finding) for finding in status["overall_findings"][:FINDINGS]],
        "verdict": status["overall_verdict"],
        "goodput": status["goodput"],
        "checkpoint": status["checkpoint"],
        "loss_not_finite": status["loss_not_finite"],
        "weights_not_finite": status["weights_not_finite"],
        "gpu_unused": status["gpu_unused"],
        "done": done if len(done) <= DONE_LENGTH else "",
    }


def _brief(finding: dict[str, Any]) -> dict[str, Any]:
    """Return a finding whose size does not grow with its workers."""
    return finding | {"workers": names(finding["workers"]) if finding["workers"] else ""}


def at_failure(plane: ControlPlane) -> dict[str, Any]:
    """Return the checkpoint status that a failed server adds to its error, if it has made any update."""
    version = plane.statistics.version
    return {"checkpoint": plane.checkpoints.to_json(version)} if plane.launch.spec.checkpoint and version else {}


def _record(member: Member, situation: Situation, is_away: bool, loss: NonFiniteLoss | None) -> dict[str, Any]:
    """Return the fields of a worker's entry that come from its record."""
    activity = member.activity
    snapshot = member.snapshot
    lost = None
    if activity is Activity.LOST and member.lost is not None:
        incarnation, since = member.lost
        lost = {"incarnation": incarnation, "seconds": round(time.monotonic() - since, 3)}
    return {
        "state": str(activity),
        "away": is_away and activity is Activity.TRAINING,
        "done": (member.is_done and activity is Activity.FINISHED) or member.is_dispensable,
        "lost": lost,
        "total_steps": member.total_steps,
        "kept_step": (snapshot.step if snapshot else 0) if worker_loss.can_resume(member, situation) else None,
        "loss_not_finite": {"step": loss.step, "value": loss.value} if loss else None,
    }
