"""Observed pods: a training's pods as the API server describes them, reduced to what decisions need. Pure.

A pod has ended when its main container has, whatever runs beside it.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from paceline_core.launch import Role
from paceline_core.pod_template import TRAINER_CONTAINER
from paceline_operator.objects import labels
from paceline_operator.objects.owner_references import is_owned
from paceline_operator.objects.pod_templates import SERVER_CONTAINER

Object = Mapping[str, Any]
ENDED = ("Succeeded", "Failed")
EVICTED = "Evicted"
STARTING = ("ContainerCreating", "PodInitializing")
BY_KUBELET = "TerminationByKubelet"  # of which its condition tells when all containers have ended
LOST_REASONS = {
    BY_KUBELET: "NodeShutdown",
    "PreemptionByScheduler": "Preempted",
    "EvictionByEvictionAPI": "Evicted",
    "DeletionByTaintManager": "NodeLost",
    "DeletionByPodGC": "NodeLost",
}
GRACE = "deletionGracePeriodSeconds"  # 0 once the kubelet has said that all has ended
LONGEST_NUMBER = 18  # digits
TRUSTED_SECONDS = 2.0  # by which a node's clock may be apart from the operator's, with the time until it is told


@dataclass(frozen=True)
class Trouble:
    """Why a pod does not start, in the scheduler's or kubelet's own words."""

    reason: str
    message: str


@dataclass(frozen=True)
class End:
    """How a pod's main container ended, or the init container without which it never began."""

    code: int
    reason: str = ""
    message: str = ""
    details: Mapping[str, Any] = field(default_factory=dict)  # the JSON object in its termination message
    container: str = ""  # the init container


@dataclass(frozen=True)
class Pod:
    """One pod of a training. Times are seconds since the epoch."""

    name: str
    uid: str
    role: Role
    ordinal: int
    attempt: int
    phase: str
    created: float
    ready: bool = False
    unreachable: bool = False  # nothing is heard of its node, where it was ready
    lingers: bool = False  # it has ended, but other containers run on
    scheduled: float | None = None
    creating: bool = False  # its containers are being made: volumes mounted, images pulled
    ip: str | None = None
    terminating: float | None = None  # when its time of grace is over
    finalizers: tuple[str, ...] = ()  # that alone keep it from being deleted
    disruption: Trouble | None = None  # taken away by the cluster
    taken: float | None = None  # when the cluster or a user began to take it away
    trouble: Trouble | None = None
    end: End | None = None
    finished: float | None = None  # never in the future
    noticed: float | None = None  # the same, or when the operator first saw it, where the node's clock is wrong
    taken_before: bool | None = None  # it was being taken away when it ended; None: both were seen at once
    incarnation: int | None = None  # of the processes in it
    failures: int = 0  # in a row, of the pods before it

    @property
    def replica(self) -> str:
        """For example worker-3."""
        return labels.replica_name(self.role, self.ordinal)

    @property
    def is_worker(self) -> bool:
        """Whether it trains."""
        return self.role is Role.WORKER

    @property
    def runs(self) -> bool:
        """Whether a container of it runs, or may yet."""
        return self.lingers or self.phase in ("Pending", "Running")

    @property
    def stopped(self) -> bool:
        """Whether it is being taken away, or ended because of that: even in order, as programs do that are told to."""
        if self.terminating is None and self.disruption is None:
            return False
        if self.finished is None or self.taken is None:
            return self.finished is None
        if self.taken and (self.taken_before is False or (self.taken_before and self.noticed != self.finished)):
            return self.taken_before  # the order in which they were seen; a node's clock may tell of another
        return self.finished >= self.taken

    @property
    def succeeded(self) -> bool:
        """Whether its program ended well by itself."""
        return self.phase == "Succeeded" and not self.stopped


def seconds(text: str | None) -> float | None:
    """A Kubernetes time as seconds since the epoch."""
    return None if text is None else datetime.fromisoformat(text).timestamp()


def pods(items: Iterable[Object], owner: str) -> list[Pod]:
    """The pods that belong to the training with the uid `owner`; servers first, whichever was heard of first."""
    found = ((item["pod"] if "pod" in item else own_pod(item)) for item in items if is_owned(item, owner))
    return sorted((it for it in found if it is not None), key=lambda it: (it.is_worker, it.ordinal))


def own_pod(item: Object) -> Pod | None:
    """A pod from its JSON; None when its labels are not those that it was made with."""
    return pod(item) if has_its_labels(item) else None


def has_its_labels(item: Object) -> bool:
    """Whether a pod's labels are those that it was made with; people can change them."""
    given = item["metadata"].get("labels", {})
    try:
        name = labels.pod_name(given[labels.TRAINING], Role(given[labels.ROLE]), int(given[labels.ORDINAL]))
        return bool(name == item["metadata"]["name"] and int(given[labels.ATTEMPT]) >= 0)
    except (KeyError, ValueError):
        return False


def pod(item: Object) -> Pod:
    """A pod from its JSON."""
    metadata, status = item["metadata"], item.get("status", {})
    conditions = {c["type"]: c for c in status.get("conditions", ())}
    holding = {name for name, condition in conditions.items() if condition.get("status") == "True"}
    containers = {c["name"]: c for c in status.get("containerStatuses", ())}
    role = Role(metadata["labels"][labels.ROLE])
    main: Object = containers.get(TRAINER_CONTAINER if role is Role.WORKER else SERVER_CONTAINER, {})
    terminated, ended = main.get("state", {}).get("terminated"), item.get("ended") or {}
    phase, scheduled = _phase(metadata, status, terminated), conditions.get("PodScheduled", {})
    disruption = _disruption(conditions.get("DisruptionTarget"), status)
    return Pod(
        name=metadata["name"],
        uid=metadata["uid"],
        role=role,
        ordinal=int(metadata["labels"][labels.ORDINAL]),
        attempt=int(metadata["labels"][labels.ATTEMPT]),
        phase=phase,
        created=seconds(metadata["creationTimestamp"]) or 0.0,
        ready="Ready" in holding,
        unreachable="ContainersReady" in holding and "Ready" not in holding,
        lingers=phase in ENDED and status.get("phase") not in ENDED and any(map(_goes_on, containers.values())),
        scheduled=seconds(scheduled.get("lastTransitionTime")) if scheduled.get("status") == "True" else None,
        creating=main.get("state", {}).get("waiting", {}).get("reason") in STARTING,
        ip=status.get("podIP"),
        terminating=_end_of_grace(item),
        finalizers=tuple(map(str, metadata.get("finalizers", ()))) if metadata.get(GRACE) == 0 else (),
        disruption=disruption,
        taken=_taken(metadata, conditions.get("DisruptionTarget"), status),
        trouble=_trouble(scheduled, status),
        end=_end(terminated, status) if disruption else _eviction(status) or _end(terminated, status),
        **ends(seconds((terminated or {}).get("finishedAt")), ended.get("seen"), ended.get("watched", True)),
        taken_before=ended.get("taken"),
        incarnation=_number(metadata, labels.INCARNATION),
        failures=_number(metadata, labels.FAILURES) or 0,
    )


def _end_of_grace(item: Object) -> float | None:
    """When a pod's time of grace is over by the API server's clock and, if that saw it begin, by the operator's."""
    seen, metadata = item.get("leaving"), item["metadata"]
    told = seconds(metadata.get("deletionTimestamp"))
    return told if told is None or seen is None else max(told, seen + (metadata.get(GRACE) or 0))


def ends(finished: float | None, seen: float | None, watched: bool = True) -> dict[str, float | None]:
    """When a pod ended, `finished` and `noticed`, by its node's clock and the time at which that was first seen.

    `watched`: the operator had seen it run, and did not come to it long after.
    """
    if finished is None or seen is None:
        return {"finished": finished, "noticed": finished}
    finished = min(finished, seen)
    return {"finished": finished, "noticed": seen if watched and finished < seen - TRUSTED_SECONDS else finished}


def _number(metadata: Object, annotation: str) -> int | None:
    told = metadata.get("annotations", {}).get(annotation, "")
    return int(told) if told.isdecimal() and len(told) <= LONGEST_NUMBER else None  # people can write anything there


def _goes_on(container: Object) -> bool:
    return "terminated" not in container.get("state", {})


def _phase(metadata: Object, status: Object, terminated: Object | None) -> str:
    """Pending, Running, Succeeded or Failed, as the main container has it, unless the whole pod was ended.

    A kubelet that ends a pod may tell first that all containers have ended, and then, with the phase, that it did it.
    """
    phase = str(status.get("phase", "Pending"))
    if terminated is None or (phase == "Failed" and status.get("reason")):
        return phase
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    if phase not in ENDED and "deletionTimestamp" not in metadata and not any(map(_goes_on, containers)):
        return phase
    return "Failed" if terminated["exitCode"] else "Succeeded"


def _end(terminated: Object | None, status: Object) -> End | None:
    name = ""
    if terminated is None:
        if status.get("phase") != "Failed":
            return None
        name, terminated = _failed_init_container(status)
        if terminated is None:
            return End(-1, status.get("reason", ""), status.get("message", ""))
    message = terminated.get("message", "")
    try:
        details = json.loads(message, cls=json.JSONDecoder)  # which spends no time on what is too deep
    except (ValueError, RecursionError):  # pods are not trusted
        details = {}
    details = details if isinstance(details, dict) else {}
    return End(terminated["exitCode"], terminated.get("reason", ""), message, details, name)


def _eviction(status: Object) -> End | None:
    """The end of a pod that was evicted for what it used itself: one for its node's sake has a condition."""
    evicted = status.get("phase") == "Failed" and status.get("reason") == EVICTED
    return End(-1, EVICTED, status.get("message", "")) if evicted else None


def _failed_init_container(status: Object) -> tuple[str, Object | None]:
    for container in status.get("initContainerStatuses", ()):
        terminated = container.get("state", {}).get("terminated")
        if terminated and terminated["exitCode"]:
            return container["name"], terminated
    return "", None


def _disruption(condition: Object | None, status: Object) -> Trouble | None:
    if condition is not None and condition.get("status") == "True":
        reason = condition.get("reason", "")
        return Trouble(LOST_REASONS.get(reason, reason or "Disrupted"), condition.get("message", ""))
    if _is_ended_by_kubelet(status):
        reason, message = status["reason"], status.get("message", "")
        return Trouble(reason, message) if _has_run(status) else Trouble("NodeRefused", f"{reason}: {message}")
    return None


def _is_ended_by_kubelet(status: Object) -> bool:
    """Whether its node ended it, or refused it before any container ran."""
    if status.get("phase") != "Failed" or not status.get("reason"):
        return False
    return status["reason"] in ("NodeLost", "Shutdown", "Terminated") or not _has_run(status)


def _has_run(status: Object) -> bool:
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    return any({"running", "terminated"} & c.get("state", {}).keys() for c in containers)


def _taken(metadata: Object, condition: Object | None, status: Object) -> float | None:
    """When somebody asked for its deletion, or the cluster announced it."""
    times = []
    if "deletionTimestamp" in metadata:
        grace = metadata.get("deletionGracePeriodSeconds") or 0
        times.append((seconds(metadata["deletionTimestamp"]) or 0.0) - grace)
    if condition is not None and condition.get("status") == "True":
        by_kubelet = condition.get("reason") == BY_KUBELET
        times.append(0.0 if by_kubelet else seconds(condition.get("lastTransitionTime")) or 0.0)
    return min(times, default=0.0 if _is_ended_by_kubelet(status) else None)


def _trouble(scheduled: Object, status: Object) -> Trouble | None:
    if status.get("phase", "Pending") != "Pending":
        return None
    if scheduled.get("status") == "False":
        return Trouble(scheduled.get("reason", "Unschedulable"), scheduled.get("message", ""))
    for container in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        waiting = container.get("state", {}).get("waiting")
        if waiting and waiting.get("reason") not in (*STARTING, None):
            return Trouble(waiting["reason"], waiting.get("message", ""))
    return None
