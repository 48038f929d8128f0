"""Why a pod failed: one row for each kind, in the order in which they are tried. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from paceline_core.launch import Role
from paceline_operator.decisions.observe import EVICTED, End, Pod

SHOWN = 1500  # characters of a traceback or message in a condition
PERMANENT = (
    "ModelMismatch",
    "UsageError",
    "LaunchError",
    "WeightsDiffer",
    "NotFinite",
)  # Paceline's errors that come again with every attempt; not StoreRefused, for credentials may come back
QUARANTINED = "WorkerQuarantined"  # Paceline's error that says that this worker alone was at fault
BATCH_NEEDED = "BatchNeeded"  # Paceline's error of a script that does without no batch in epochs that pass
PLACE_TAKEN = "PlaceTaken"  # Paceline's error that says that the others have gone on without this worker
STOPPED = "ProcessStopped"  # what the first process of a pod says of one that it has ended
FORGOTTEN = ("Unknown", "ContainerStatusUnknown")  # why containerd and the kubelet say it ended, after a reboot
ABORTED = 134  # by SIGABRT, as NCCL ends a worker when another is lost
# Kinds of failures, for counting; every other reason is a crash.
KINDS = {
    "OutOfMemory": "oom",
    **dict.fromkeys((EVICTED, "OutOfStorage"), "evicted"),
    "Preempted": "preempted",
    "PodDeleted": "deleted",
    QUARANTINED: "quarantine",
    BATCH_NEEDED: "batch",
    **dict.fromkeys(("NodeLost", "WorkerLost", "NodeShutdown", "Shutdown", "Terminated"), "node"),
    **dict.fromkeys(("NodeRefused", "Unschedulable", "SchedulingGated", "PodRefused"), "node"),
    **dict.fromkeys(("ErrImagePull", "ImagePullBackOff", "InvalidImageName"), "image"),
}


@dataclass(frozen=True)
class FailureCause:
    """Why one pod failed. `victim`: it failed because another did."""

    reason: str
    message: str
    counted: bool = True
    victim: bool = False
    permanent: bool = False
    said: bool = False  # its program ended by itself, and said why


def cause(pod: Pod) -> FailureCause | None:
    """Why this pod failed or is being taken away; None while it is well."""
    if pod.stopped and pod.disruption is not None:
        return FailureCause(pod.disruption.reason, f"{pod.replica}: {pod.disruption.message}", counted=False)
    if pod.phase != "Failed":
        return _deleted(pod) if pod.stopped else None
    if pod.end is not None and pod.end.reason == EVICTED:
        why = pod.end.message.strip().rstrip(".")
        return FailureCause("OutOfStorage", f"{pod.replica} was evicted: {why}: raise that limit, or write less")
    if pod.end is None or pod.end.code == -1:
        words = f"{pod.end.reason} {pod.end.message}".strip() if pod.end else "no container has ended"
        return FailureCause("PodFailed", f"{pod.replica}: {words}", counted=not pod.stopped)
    return _exited(pod, pod.end)


def _exited(pod: Pod, end: End) -> FailureCause:
    who = f"{pod.replica}'s init container {end.container}" if end.container else pod.replica
    if end.reason == "OOMKilled":
        return FailureCause(
            "OutOfMemory",
            f"{who} used more memory than the limit of its container and was killed: raise "
            "resources.limits.memory, or make the batch smaller",
        )
    if end.reason in ("StartError", "ContainerCannotRun"):
        return FailureCause("StartError", f"{who} could not be started: {end.message[-SHOWN:]}")
    if pod.stopped:
        return _deleted(pod)
    if end.reason in FORGOTTEN:
        return FailureCause("NodeLost", f"{who}: its node was started anew, or lost sight of it", counted=False)
    if end.container:
        said = f": {end.message[-SHOWN:].strip()}" if end.message else ""
        return FailureCause("InitContainerFailed", f"{who} ended with exit code {end.code}{said}")
    if "kind" in end.details:
        kind, message = str(end.details["kind"]), " ".join(str(end.details.get("message", "")).split())[:SHOWN]
        if kind in (QUARANTINED, BATCH_NEEDED):
            said = message if kind == QUARANTINED else f"{pod.replica}: {message}"
            return FailureCause(kind, said, counted=kind == QUARANTINED)
        if kind == PLACE_TAKEN:
            why = "it was cut off for so long that the others have gone on without it"
            return FailureCause("WorkerLost", f"{pod.replica}: {why}", counted=False)
        return FailureCause(
            "ScriptFailed",
            f"{pod.replica} failed: {kind}: {message}",
            victim=bool(end.details.get("victim")),
            permanent=kind in PERMANENT,
            said=kind != STOPPED,
        )
    return FailureCause("ExitCode", f"{pod.replica} ended with exit code {end.code}", victim=end.code == ABORTED)


def _deleted(pod: Pod) -> FailureCause:
    return FailureCause("PodDeleted", f"{pod.replica}: its pod was deleted", counted=False)


def kind(reason: str) -> str:
    """oom, evicted, preempted, deleted, node, image, quarantine, batch or crash."""
    return KINDS.get(reason, "crash")


def root_cause(causes: Sequence[tuple[Pod, FailureCause]]) -> tuple[Pod, FailureCause]:
    """The first that is nobody's victim: what the cluster did, to a server above all, then what ended earliest."""

    def order(found: tuple[Pod, FailureCause]) -> tuple[bool, bool, bool, float, str]:
        pod, why = found
        server_taken = pod.role is Role.SERVER and not why.counted
        return why.victim, why.counted, not server_taken, pod.noticed or float("inf"), pod.name

    return min(causes, key=order)
