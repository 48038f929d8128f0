"""Reduce a training's pods, as the API server describes them, to what decisions need. Pure.

A pod has ended when its main container has, even if sidecars still run.
"""

import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypedDict

from paceline_core.bounds import MAX_COUNT
from paceline_core.lifecycle.in_place import Order, OrderAction
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest.pod_template import SERVER_CONTAINER, TRAINER_CONTAINER
from paceline_operator.inputs import termination_message
from paceline_operator.objects import labels
from paceline_operator.objects.node_preferences import DO_NOT_EVICT
from paceline_operator.objects.owner_references import is_owned

Object = Mapping[str, Any]
ENDED = ("Succeeded", "Failed")
EVICTED = "Evicted"
STARTING = ("ContainerCreating", "PodInitializing")
BY_KUBELET = "TerminationByKubelet"  # This condition appears only after all containers have ended.
LOST_REASONS = {
    BY_KUBELET: "NodeShutdown",
    "PreemptionByScheduler": "Preempted",
    "EvictionByEvictionAPI": "Evicted",
    "DeletionByTaintManager": "NodeLost",
    "DeletionByPodGC": "NodeLost",
}
GATED = "ReadinessGatesNotReady"  # The kubelet's reason for a pod that is not ready although its containers are.
GRACE = "deletionGracePeriodSeconds"  # 0 once the kubelet has reported that all containers have ended.
ISTIO_PROXY = "istio-proxy"  # A container or, as a native sidecar, an init container.
LONGEST_NUMBER = 18  # digits
TRUSTED_SECONDS = 2.0  # Tolerated skew between a node's clock and the operator's, including reporting delay.


@dataclass(frozen=True)
class Trouble:
    """A reason and message from the scheduler or kubelet, such as why a pod cannot start."""

    reason: str
    message: str
    container: str = field(default="", compare=False)  # The container that cannot start, unless it is the main one.


@dataclass(frozen=True)
class ContainerExit:
    """The exit of a pod's main container, or of the init container that kept it from starting."""

    code: int
    reason: str = ""
    message: str = ""
    details: Mapping[str, Any] = field(default_factory=dict)  # The JSON object in the termination message.
    container: str = ""  # Name of the failed init container, if any.


@dataclass(frozen=True)
class Pod:
    """One pod of a training. Times are seconds since the epoch."""

    name: str
    uid: str
    role: Role
    ordinal: int
    attempt: int
    phase: str
    created: float  # For a pod that has restarted in place, when that was ordered.
    ready: bool = False
    unreachable: bool = False  # The pod was ready, but its node has stopped reporting.
    unready_since: float | None = None
    lingers: bool = False  # The main container has ended, but others still run.
    scheduled: float | None = None
    creating: bool = False  # Containers are being created: volumes mounted, images pulled.
    initializing: str = ""  # Name of the init container that a pending pod is running.
    started: float | None = None  # When the main container started, on the control plane's clock.
    node: str = ""
    is_on_avoided_node: bool = False  # The scheduler chose a node that the pod was asked to avoid.
    excluded_nodes: frozenset[str] = frozenset()  # It may not use these, because they had just been given up.
    ip: str | None = None
    terminating: float | None = None  # End of the grace period.
    finalizers: tuple[str, ...] = ()  # Set only when nothing else blocks the deletion.
    is_protected: bool = False  # It has the label that prevents its deletion once it has succeeded.
    disruption: Trouble | None = None  # Why the cluster evicted or stopped the pod.
    taken: float | None = None  # When the deletion or disruption began.
    trouble: Trouble | None = None
    end: ContainerExit | None = None
    finished: float | None = None  # When the pod ended. Never in the future.
    noticed: float | None = None  # `finished`, or when the operator first saw the end if the node's clock is wrong.
    taken_before: bool | None = None  # It was already terminating when it ended. None if both were seen at once.
    incarnation: int | None = None  # Incarnation of the pod's processes.
    failures: int = 0  # Consecutive failures of this replica's earlier pods.
    version: str = field(default="", compare=False)  # The resource version.
    has_sidecars: bool = False
    has_istio: bool = False
    failed_sidecars: tuple[tuple[str, int], ...] = ()  # Names and exit codes, while the main container runs.
    injection: str = ""  # See labels.INJECTION.
    eviction_marks: tuple[str, ...] = ()  # The names of its annotations for autoscalers.
    image_digest: str = field(default="", compare=False)  # Of the main container.
    order: Order | None = None  # The latest order to its entrypoint. None if it was not built to restart in place.
    waits: bool = False  # Its processes have ended, as `phase` and `end` describe, but its entrypoint still runs.
    halted: bool = False  # They ended because of an order to stop.
    is_restarting: bool = False  # It is pending because its entrypoint has yet to start this attempt.
    needs_new_pod: bool = False  # Its entrypoint reports that it is unfit for another attempt.
    is_saving: bool = False  # Its entrypoint reports that a save delays the end of its processes.
    results: str = ""  # The state of its results, as its running entrypoint reports it.
    results_details: str = ""
    results_since: float = 0.0

    @property
    def run_id(self) -> str:
        """Return an ID of the pod's processes: its UID, with the attempt after the first. A pod can serve several."""
        return f"{self.uid}/{self.attempt}" if self.attempt else self.uid

    @property
    def replica(self) -> str:
        """Return the replica name, for example worker-3."""
        return labels.replica_name(self.role, self.ordinal)

    @property
    def is_worker(self) -> bool:
        """Return True if this is a worker pod."""
        return self.role is Role.WORKER

    @property
    def last_update(self) -> int:
        """Return the last update that the pod's termination message names, or 0."""
        step = self.end.details.get("step") if self.end else None
        return step if isinstance(step, int) and 0 < step <= MAX_COUNT else 0

    @property
    def is_standby(self) -> bool:
        """Return True if the pod was created during a failed attempt, and starts no process before the next one."""
        return self.order is not None and self.order.action is OrderAction.STOP and self.order.time is None

    @property
    def has_no_node(self) -> bool:
        """Return True if the pod waits for the scheduler."""
        return self.phase == "Pending" and not self.node

    @property
    def runs(self) -> bool:
        """Return True if one of the pod's containers is running or may still start."""
        return self.lingers or self.phase in ("Pending", "Running")

    @property
    def stopped(self) -> bool:
        """Return True if the pod is being deleted or disrupted, or ended because of that, even with a clean exit."""
        if self.halted:
            return True
        if self.terminating is None and self.disruption is None:
            return False
        if self.finished is None or self.taken is None:
            return self.finished is None
        if self.taken and (self.taken_before is False or (self.taken_before and self.noticed != self.finished)):
            return self.taken_before  # Trust the observed order, because the node's clock may be wrong.
        return self.finished >= self.taken

    @property
    def succeeded(self) -> bool:
        """Return True if the pod's program succeeded without being terminated."""
        return self.phase == "Succeeded" and not self.stopped


class EndTimes(TypedDict):
    """The time at which a pod ended (`finished`), and the time at which the operator counts it as `noticed`."""

    finished: float | None
    noticed: float | None


def seconds(text: str | None) -> float | None:
    """Convert a Kubernetes timestamp to seconds since the epoch."""
    return None if text is None else datetime.fromisoformat(text).timestamp()


def pods(items: Iterable[Object], owner: str) -> list[Pod]:
    """Return the pods owned by the training with UID `owner`, servers first, regardless of arrival order."""
    parsed = ((item["pod"] if "pod" in item else own_pod(item)) for item in items if is_owned(item, owner))
    return sorted((entry for entry in parsed if entry is not None), key=lambda entry: (entry.is_worker, entry.ordinal))


def own_pod(item: Object) -> Pod | None:
    """Parse a pod's JSON. Return None if its labels differ from those it was created with."""
    return pod(item) if has_its_labels(item) else None


def has_its_labels(item: Object) -> bool:
    """Return True if a pod still has the labels it was created with. Users can edit them."""
    pod_labels = item["metadata"].get("labels", {})
    try:
        name = labels.pod_name(
            pod_labels[labels.TRAINING], Role(pod_labels[labels.ROLE]), int(pod_labels[labels.ORDINAL])
        )
        return bool(name == item["metadata"]["name"] and int(pod_labels[labels.ATTEMPT]) >= 0)
    except (KeyError, ValueError):
        return False


def pod(item: Object) -> Pod:
    """Parse a pod's JSON."""
    metadata = item["metadata"]
    status = item.get("status", {})
    conditions = {c["type"]: c for c in status.get("conditions", ())}
    holding = {name for name, condition in conditions.items() if condition.get("status") == "True"}
    containers = {c["name"]: c for c in status.get("containerStatuses", ())}
    role = Role(metadata["labels"][labels.ROLE])
    main: Object = containers.get(TRAINER_CONTAINER if role is Role.WORKER else SERVER_CONTAINER, {})
    terminated = main.get("state", {}).get("terminated")
    ended = item.get("ended") or {}
    phase = _phase(metadata, status, terminated)
    scheduled = conditions.get("PodScheduled", {})
    scheduled_at = seconds(scheduled.get("lastTransitionTime")) if scheduled.get("status") == "True" else None
    disruption = _disruption(conditions.get("DisruptionTarget"), status)
    node = item.get("spec", {}).get("nodeName", "")
    is_gated = conditions.get("Ready", {}).get("reason") == GATED
    excluded = metadata.get("annotations", {}).get(labels.EXCLUDED_NODES)
    order = _order(metadata)
    restarted = order.time if order and order.action is OrderAction.START else None
    return Pod(
        name=metadata["name"],
        uid=metadata["uid"],
        role=role,
        ordinal=int(metadata["labels"][labels.ORDINAL]),
        attempt=int(metadata["labels"][labels.ATTEMPT]),
        phase=phase,
        created=restarted or seconds(metadata["creationTimestamp"]) or 0.0,
        ready="Ready" in holding,
        unreachable="ContainersReady" in holding and "Ready" not in holding and not is_gated,
        unready_since=None if "Ready" in holding else seconds(conditions.get("Ready", {}).get("lastTransitionTime")),
        lingers=phase in ENDED
        and status.get("phase") not in ENDED
        and any(map(_has_not_terminated, containers.values())),
        scheduled=scheduled_at,
        creating=main.get("state", {}).get("waiting", {}).get("reason") in STARTING,
        initializing=_running_init_container(status) if phase == "Pending" else "",
        started=restarted or _started(scheduled_at, status, main),
        node=node,
        is_on_avoided_node=bool(node)
        and node in metadata.get("annotations", {}).get(labels.AVOIDED_NODES, "").split(","),
        excluded_nodes=frozenset(excluded.split(",")) if excluded else frozenset(),
        ip=status.get("podIP"),
        terminating=_end_of_grace(item),
        finalizers=tuple(map(str, metadata.get("finalizers", ()))) if metadata.get(GRACE) == 0 else (),
        is_protected=labels.UNRECORDED in metadata["labels"],
        disruption=disruption,
        taken=_taken(metadata, conditions.get("DisruptionTarget"), status),
        trouble=_trouble(scheduled, status),
        end=_end(terminated, status) if disruption else _eviction(status) or _end(terminated, status),
        **ends(seconds((terminated or {}).get("finishedAt")), ended.get("seen"), ended.get("watched", True)),
        taken_before=ended.get("taken"),
        incarnation=_number(metadata, labels.INCARNATION),
        failures=_number(metadata, labels.FAILURES) or 0,
        version=metadata.get("resourceVersion", ""),
        has_sidecars=len(containers) > 1,
        has_istio=ISTIO_PROXY in {*containers, *(c["name"] for c in status.get("initContainerStatuses", ()))}
        or metadata.get("annotations", {}).get(labels.AMBIENT) == "enabled",
        failed_sidecars=_failed_sidecars(status) if "running" in main.get("state", {}) else (),
        order=order,
        injection=metadata.get("annotations", {}).get(labels.INJECTION, ""),
        eviction_marks=tuple(name for name in DO_NOT_EVICT if name in metadata.get("annotations", {})),
        image_digest=sys.intern(main.get("imageID", "")),
    )


def _failed_sidecars(status: Object) -> tuple[tuple[str, int], ...]:
    """Return the containers that have failed and do not run, including those that wait for their restart."""
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    states = {c["name"]: c.get("lastState" if "waiting" in c.get("state", {}) else "state", {}) for c in containers}
    return tuple(
        (name, code) for name, state in states.items() if (code := state.get("terminated", {}).get("exitCode"))
    )


def _order(metadata: Object) -> Order | None:
    """Return the pod's latest order, without the variables, which no decision needs."""
    text = metadata.get("annotations", {}).get(labels.ORDER)
    order = Order.parse(text) if text else None
    return order.model_copy(update={"variables": None}) if order and order.variables else order


def _running_init_container(status: Object) -> str:
    """Return the name of the last init container that runs, or "". Those before it are sidecars."""
    running = [c["name"] for c in status.get("initContainerStatuses", ()) if "running" in c.get("state", {})]
    return str(running[-1]) if running else ""


def _started(scheduled: float | None, status: Object, main: Object) -> float | None:
    """Return when the pod's main container started, or None if that is unknown.

    The result is the scheduling time plus the startup duration on the node, so that two clocks are never compared.
    """
    state = main.get("state", {})
    started = seconds((state.get("running") or state.get("terminated") or {}).get("startedAt"))
    accepted = seconds(status.get("startTime"))
    if scheduled is None or started is None or accepted is None:
        return None
    return scheduled + max(0.0, started - accepted)


def _end_of_grace(item: Object) -> float | None:
    """Return when a terminating pod's grace period ends, or None if the pod is not being deleted.

    This is the later of the API server's deadline and the deadline by the operator's clock, if the operator saw the
    deletion begin.
    """
    seen = item.get("leaving")
    metadata = item["metadata"]
    deadline = seconds(metadata.get("deletionTimestamp"))
    return deadline if deadline is None or seen is None else max(deadline, seen + (metadata.get(GRACE) or 0))


def ends(finished: float | None, seen: float | None, watched: bool = True) -> EndTimes:
    """Return a pod's `finished` and `noticed` times, given its node's end time and when the end was first seen.

    `watched` means that the operator saw the pod running, rather than finding it long after it ended.
    """
    if finished is None or seen is None:
        return {"finished": finished, "noticed": finished}
    finished = min(finished, seen)
    return {"finished": finished, "noticed": seen if watched and finished < seen - TRUSTED_SECONDS else finished}


def _number(metadata: Object, annotation: str) -> int | None:
    value = metadata.get("annotations", {}).get(annotation, "")
    # Users can write anything into an annotation.
    return int(value) if value.isdecimal() and len(value) <= LONGEST_NUMBER else None


def _has_not_terminated(container: Object) -> bool:
    return "terminated" not in container.get("state", {})


def _phase(metadata: Object, status: Object, terminated: Object | None) -> str:
    """Return the phase of the main container (Pending, Running, Succeeded or Failed), unless the whole pod was stopped.

    A kubelet that stops a pod may first report that all containers have ended, and only later, with the phase, that it
    stopped them.
    """
    phase = str(status.get("phase", "Pending"))
    if terminated is None or (phase == "Failed" and status.get("reason")):
        return phase
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    if phase not in ENDED and "deletionTimestamp" not in metadata and not any(map(_has_not_terminated, containers)):
        return phase
    return "Failed" if terminated["exitCode"] else "Succeeded"


def _end(terminated: Object | None, status: Object) -> ContainerExit | None:
    name = ""
    if terminated is None:
        if status.get("phase") != "Failed":
            return None
        name, terminated = _failed_init_container(status)
        if terminated is None:
            return ContainerExit(-1, status.get("reason", ""), status.get("message", ""))
    message = terminated.get("message", "")
    details = termination_message.details(message)
    return ContainerExit(terminated["exitCode"], terminated.get("reason", ""), message, details, name)


def _eviction(status: Object) -> ContainerExit | None:
    """Return the exit record of a pod that was evicted for its resource use, or None.

    An eviction because of node pressure is recognized by a pod condition instead.
    """
    evicted = status.get("phase") == "Failed" and status.get("reason") == EVICTED
    return ContainerExit(-1, EVICTED, status.get("message", "")) if evicted else None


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
        reason = status["reason"]
        message = status.get("message", "")
        return Trouble(reason, message) if _has_run(status) else Trouble("NodeRefused", f"{reason}: {message}")
    return None


def _is_ended_by_kubelet(status: Object) -> bool:
    """Return True if the node stopped the pod, or rejected it before any container ran."""
    if status.get("phase") != "Failed" or not status.get("reason"):
        return False
    return status["reason"] in ("NodeLost", "Shutdown", "Terminated") or not _has_run(status)


def _has_run(status: Object) -> bool:
    containers = (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ()))
    return any({"running", "terminated"} & c.get("state", {}).keys() for c in containers)


def _taken(metadata: Object, condition: Object | None, status: Object) -> float | None:
    """Return when the pod's deletion was requested or its disruption was announced, or None."""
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
            name = "" if container["name"] in (TRAINER_CONTAINER, SERVER_CONTAINER) else container["name"]
            return Trouble(waiting["reason"], waiting.get("message", ""), name)
    return None
