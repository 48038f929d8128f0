"""Decide whether Kueue lets a training run, and what to do with its Workload. Pure.

A training that may not run is suspended, so it saves a checkpoint, no timeout runs, and no restart is counted. Its
Workload is created, replaced or released only once its pods are gone.
"""

import re
from dataclasses import dataclass
from enum import Enum, auto

from paceline_core.lifecycle.launch import pods_of
from paceline_core.manifest.run_policy import CleanPodPolicy
from paceline_operator.decisions import kept_pods
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.scheduling.kueue.workload import ADMITTED, EVICTED, FINISHED, QUOTA_RESERVED, Workload
from paceline_operator.status.current_phase import started

# Status reasons. The first and the last pass without somebody's help.
QUEUED = "Queued"
UNAVAILABLE = "QueueUnavailable"
DEACTIVATED = "WorkloadDeactivated"
LEAVES_NODE = "LeavingBrokenNode"
MISSING_QUEUE = re.compile(r"(Local|Cluster)Queue \S+ doesn't exist")  # In Kueue's explanation.


class WorkloadAction(Enum):
    """An action on a training's Workload: create it or delete it."""

    CREATE = auto()
    DELETE = auto()


@dataclass(frozen=True)
class QueueRequest:
    """A training's current request to Kueue: its queue, and a digest of the inputs of its Workload."""

    queue: str | None  # None if its label was removed.
    digest: str


def is_waiting(observed: Observed) -> bool:
    """Return True if the training has yet to start or resume. Only then does a change to its labels take effect."""
    state = observed.state
    return state.result is None and (state.start is None or state.suspended)


def hold(observed: Observed, request: QueueRequest, workload: Workload | None) -> Trouble | None:
    """Return the reason why Kueue does not allow the training to run, or None if it may run."""
    waiting = is_waiting(observed)
    if workload is None and waiting and request.queue is None:
        return None
    if workload is None or workload.is_deleted or workload.holds(FINISHED):
        if waiting:
            return _queued(request.queue)
        return Trouble("WorkloadDeleted", "its Kueue Workload was deleted or finished, so the training queues again")
    if waiting and _is_outdated(observed, request, workload):
        return _queued(request.queue)
    if observed.state.result is None and (broken := _pinned_broken_nodes(observed, workload)):
        why = f"Kueue would keep its workers on the broken hardware of {', '.join(broken)}"
        return Trouble(LEAVES_NODE, f"{why}, so the training stops and queues again")
    if workload.workers != observed.spec.workers.replicas:
        return Trouble("Scaling", "workers.replicas was changed, so the training stops and queues again")
    if not workload.is_active:
        why = workload.why(EVICTED).message or "its spec.active is false"
        fix = "suspend and resume the training to queue it again"
        return Trouble(DEACTIVATED, f"Kueue has deactivated its Workload ({why}): {fix}")
    if workload.holds(EVICTED):
        eviction = workload.why(EVICTED)
        return Trouble(eviction.reason, f"Kueue evicted the training: {eviction.message}")
    if workload.holds(ADMITTED):
        return None
    if workload.holds(QUOTA_RESERVED) and (checks := workload.pending_checks()):
        return _queued(workload.queue, f"quota is reserved, but these checks have not passed: {', '.join(checks)}")
    why = workload.why(QUOTA_RESERVED).message
    if MISSING_QUEUE.search(why):
        return Trouble(UNAVAILABLE, f"{why}: create it, or name another queue")
    return _queued(workload.queue, why)


def next_step(observed: Observed, request: QueueRequest, workload: Workload | None) -> WorkloadAction | Workload | None:
    """Return the next action on the Workload: a `WorkloadAction`, a Workload whose status must be written, or None."""
    state = observed.state
    has_stopped = is_waiting(observed) and not observed.pods
    is_wanted = request.queue is not None and not observed.spec.run_policy.suspend
    if workload is None:
        return WorkloadAction.CREATE if has_stopped and is_wanted else None
    if workload.is_deleted:
        return None
    if has_stopped and (not is_wanted or _is_outdated(observed, request, workload) or workload.holds(FINISHED)):
        return WorkloadAction.DELETE
    if workload.holds(FINISHED):
        return None
    if state.result is not None:
        keeps_pods = observed.spec.run_policy.clean_pod_policy is CleanPodPolicy.NONE
        may_keep = observed.is_linking and kept_pods.seconds_left(observed.spec, state, observed.now)
        is_kept = may_keep or kept_pods.of(observed)
        is_over = (keeps_pods or not any(pod.runs for pod in observed.pods)) and not is_kept
        return workload.finished(state.result, state.message, observed.now) if is_over else None
    if workload.holds(EVICTED):
        return workload.released(observed.now) if has_stopped and workload.holds(QUOTA_RESERVED) else None
    if state.suspended or not workload.holds(ADMITTED):
        return None
    updated = workload.with_readiness(_pods_are_ready(observed), observed.now)
    return None if updated is workload else updated


def broken_nodes(observed: Observed) -> list[str]:
    """Return the nodes that a new Workload excludes."""
    return [record.name for record in observed.state.nodes if record.is_broken]


def _pinned_broken_nodes(observed: Observed, workload: Workload) -> list[str]:
    """Return the broken nodes to which Kueue may send a replacement. It swaps only nodes that are unready or gone."""
    return [node for node in broken_nodes(observed) if node not in workload.excluded] if workload.pins_workers else []


def _is_outdated(observed: Observed, request: QueueRequest, workload: Workload) -> bool:
    excludes_too_much = not (workload.holds(QUOTA_RESERVED) or workload.excluded.issubset(broken_nodes(observed)))
    return workload.digest != request.digest or excludes_too_much or bool(_pinned_broken_nodes(observed, workload))


def _pods_are_ready(observed: Observed) -> bool:
    """Return True if all pods have started, or the training continues without the missing workers."""
    spec = observed.as_started.spec
    missing = len(pods_of(spec)) - started(observed)
    may_miss = spec.workers.replicas - (spec.workers.min_replicas or spec.workers.replicas)
    return observed.state.broken is None and missing <= (may_miss if observed.state.joined else 0)


def _queued(queue: str | None, why: str = "") -> Trouble:
    if queue is None:
        return Trouble(QUEUED, "leaving its queue")
    return Trouble(QUEUED, f"waiting for admission by the LocalQueue {queue}" + (f": {why}" if why else ""))
