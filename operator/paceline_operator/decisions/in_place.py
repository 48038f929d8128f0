"""Restart in place: which pods a full restart keeps, and how long their processes get to exit. Pure.

A kept pod passes through these stages. Each shows in the pod's order or in its entrypoint's report, so an operator that
has just started can continue from any of them.

1. Its processes fail, or are ordered to stop. The entrypoint kills what is left of them, reports their end, and waits.
   All other decisions see a pod that has ended.
2. Once every pod has stored its files and waits, or is gone, the next attempt is recorded. A command's coordinator is
   ordered to stop only then, because the workers report their ends to it, and they restart without waiting for it.
3. One write orders the pod to start that attempt, and changes its attempt label. It is pending until it reports that.

A pod that drops out at any stage is deleted and created again. If the others are still stopping, a worker's replacement
is created at once as a *standby* pod, which is scheduled and pulls its image, and then joins at the third stage.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from paceline_core.failures.ends import QUARANTINED, End
from paceline_core.lifecycle import injection, recovery
from paceline_core.lifecycle.in_place import OrderAction, Report
from paceline_core.lifecycle.launch import Role
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.manifest.run_policy import RestartStrategy
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions import bad_nodes, lost_nodes
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs import pod_ends, termination_message
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import TRAINING
from paceline_operator.inputs.pod_ends import RESTART_TIMED_OUT
from paceline_operator.inputs.pod_view import ContainerExit, Pod

ORDER_SECONDS = 30.0  # How long a pod may take to carry out an order, besides the grace period of its processes.
KILLED = 137  # The exit code after SIGKILL.
ANNOUNCED = ("evicted", "preempted", "deleted", "straggler")  # Kinds of failures that begin with SIGTERM.


@dataclass(frozen=True)
class Received:
    """An entrypoint's latest report, and when it arrived on the operator's clock."""

    report: Report
    at: float


def as_reported(pods: Sequence[Pod], reports: Mapping[str, Received]) -> list[Pod]:
    """Return the pods updated with the process state that their entrypoints report.

    That state can differ from the container's, because the container keeps running during an in-place restart.
    """
    return [_as_reported(pod, reports[pod.uid]) if pod.uid in reports else pod for pod in pods]


def _as_reported(pod: Pod, received: Received) -> Pod:
    report = received.report
    if pod.phase != "Running":
        return pod
    if report.attempt < pod.attempt:
        return replace(pod, phase="Pending", ready=False, is_restarting=True)
    if report.results:
        pod = replace(pod, results=report.results, results_details=report.results_details, results_since=received.at)
    if report.attempt > pod.attempt or report.exit is None:
        return replace(pod, is_saving=report.is_saving)
    message = report.exit.message
    finished = received.at - report.exit.seconds_ago
    return replace(
        pod,
        phase="Failed" if report.exit.code else "Succeeded",
        ready=False,
        lingers=pod.has_sidecars,
        end=ContainerExit(report.exit.code, message=message, details=termination_message.details(message)),
        finished=finished,
        noticed=finished,
        taken_before=False,  # An entrypoint that is terminating exits instead of reporting.
        waits=True,
        halted=report.exit.was_ordered,
        needs_new_pod=report.exit.needs_new_pod,
    )


def awaits_reports(observed: Observed) -> bool:
    """Return True if the decision must wait for the entrypoints' reports.

    Without a report, a pod that is waiting for an in-place restart looks like one that is still training.
    """
    state = observed.state
    if not observed.is_linking:
        return False
    has_ended = state.broken is not None or state.result is not None
    return has_ended or any(p.phase == "Failed" or p.attempt != state.attempt for p in observed.pods)


def split(observed: Observed, pods: Sequence[Pod], attempt: int) -> tuple[list[Pod], list[Pod]]:
    """Split the pods into those that can restart in place after the failed `attempt`, and those that cannot."""
    if observed.spec.run_policy.restart_strategy is RestartStrategy.RECREATE or observed.scales:
        return [], list(pods)
    if attempt == observed.state.attempt and not observed.state.joined and any(map(has_failed_again, pods)):
        return [], list(pods)  # The script may be unable to start beside the files of its last attempt.
    avoided = bad_nodes.avoided(observed)
    kept = {p.uid for p in pods if p.attempt == attempt and _is_fit(observed, p, avoided)}
    return [p for p in pods if p.uid in kept], [p for p in pods if p.uid not in kept]


def _is_fit(observed: Observed, pod: Pod, avoided: Sequence[str]) -> bool:
    if pod.is_worker and _may_fetch_checkpoint(observed.spec):
        return False
    if not pod.is_standby:
        # A new pod would return to an avoided node if the cluster has no other, or had no room on one before.
        has_no_choice = observed.is_only_node or pod.is_on_avoided_node
        would_move = pod.node in avoided and (pod.node in bad_nodes.excluded(observed, pod.role) or not has_no_choice)
        return not would_move and _is_healthy(observed, pod)
    # One that has failed stays until the next attempt, or a node that refuses pods would get them without a pause.
    return pod.terminating is None and (pod.phase in ("Pending", "Running") or pod.attempt == observed.state.attempt)


def _may_fetch_checkpoint(spec: TrainingSpec) -> bool:
    """Return True if an init container may bring the script's newest checkpoint, which a kept pod would lack.

    A manifest that asks for restarts in place says that it does not.
    """
    if "restart_strategy" in spec.run_policy.model_fields_set or spec.requires_checkpoints:
        return False
    pod = spec.workers.template.spec.model_dump(by_alias=True)
    mounted = {mount["name"] for each in pod["containers"] for mount in each.get("volumeMounts") or ()}
    return any(
        mount["name"] in mounted and not mount.get("readOnly")
        for each in pod.get("initContainers") or ()
        if each["name"] != injection.CODE_CONTAINER and each.get("restartPolicy") != "Always"
        for mount in each.get("volumeMounts") or ()
    )


def only_measures(observed: Observed, pod: Pod) -> bool:
    """Return True for the coordinator of a command, which the workers can start and train without."""
    return observed.spec.runs_command and not pod.is_worker


def is_idle(pod: Pod) -> bool:
    """Return True if a kept pod runs no process, and can start the next attempt."""
    return pod.waits or pod.is_standby


def standby_pods(observed: Observed, kept: Sequence[Pod]) -> tuple[tuple[Role, int], ...]:
    """Return the workers whose replacements to create while the `kept` pods are still stopping."""
    if not any(p.is_worker and not p.is_standby for p in kept):
        return ()
    present = {p.ordinal for p in observed.pods if p.is_worker} | observed.ended_workers
    return tuple((Role.WORKER, i) for i in range(observed.spec.workers.replicas) if i not in present)


def has_failed_again(pod: Pod) -> bool:
    """Return True if a pod has restarted in place, and its processes have then failed without being ordered to stop."""
    has_restarted = pod.order is not None and pod.order.action is OrderAction.START and pod.order.time is not None
    return has_restarted and pod.waits and pod.phase == "Failed" and not pod.halted


def _is_healthy(observed: Observed, pod: Pod) -> bool:
    if pod.uid not in observed.linked or pod.terminating is not None or pod.disruption or pod.unreachable:
        return False
    if pod.needs_new_pod or pod_ends.has_device_error(pod):  # A pod keeps its devices, even a broken one.
        return False
    if pod.node in observed.credible_marks or (pod.node in observed.cordoned_nodes and not observed.is_only_node):
        return False  # NVSentinel may only cordon a broken node, and then waits for its pods to end.
    if observed.state.has_failure_of(pod):
        # If its processes still run, it was recorded as cut off, late or slow, which a restart would not cure.
        own = (f for f in observed.state.failures if f.uid == pod.uid and f.attempt == pod.attempt)
        return pod.waits and any(f.scope == TRAINING and f.reason != QUARANTINED for f in own) and not pod.halted
    return pod.waits or (pod.phase == "Running" and not _is_overdue(observed, pod, OrderAction.STOP))


def _is_overdue(observed: Observed, pod: Pod, action: OrderAction) -> bool:
    order = pod.order
    if order is None or order.action is not action or order.time is None:
        return False
    grace = max(order.grace, observed.spec.grace_seconds) if pod.is_saving else order.grace
    # An order from the future was given by an operator with another clock.
    return abs(observed.now - order.time) > grace + ORDER_SECONDS


def timed_out(observed: Observed, pod: Pod) -> End | None:
    """Return an `End` for a pod that has not restarted its processes for the current attempt in time, or None."""
    if not (pod.is_restarting and _is_overdue(observed, pod, OrderAction.START)):
        return None
    message = f"{pod.replica} did not restart its processes within {ORDER_SECONDS:g} s, so its pod is recreated"
    return End(pod.replica, RESTART_TIMED_OUT, message, is_disruption=True)


def to_stop(observed: Observed, kept: Sequence[Pod]) -> tuple[tuple[Pod, float], ...]:
    """Return (pod, grace period) for each kept pod that needs a stop order, or a new one with a shorter period."""
    worker_grace = recovery.worker_grace(observed.spec, Timeouts(), may_save=workers_may_save(observed))
    orders = []
    for pod in kept:
        grace = worker_grace if pod.is_worker else _server_grace(observed.spec)
        is_ordered = pod.order is not None and pod.order.action is OrderAction.STOP and pod.order.grace <= grace
        if not (is_idle(pod) or is_ordered):
            orders.append((pod, grace))
    return tuple(orders)


def stop_for_results(observed: Observed, pods: Sequence[Pod]) -> tuple[list[Pod], tuple[tuple[Pod, float], ...]]:
    """Return the worker pods of a failed training that should not be deleted yet, and the stop orders to send.

    These pods exit by themselves after saving their results. Deleting them would leave only the grace period for that.
    """
    if observed.spec.results is None or observed.state.result != "Failed":
        return [], ()
    grace = observed.spec.grace_seconds
    is_late = observed.now > (observed.state.completion or 0.0) + grace + ORDER_SECONDS
    linked = (p for p in pods if p.is_worker and p.uid in observed.linked and p.terminating is None)
    spared = [p for p in linked if observed.is_transferring(p) or not is_late]
    running = (p for p in spared if not (is_idle(p) or observed.is_transferring(p)))
    return spared, tuple((p, grace) for p in running if p.order is None or p.order.action is not OrderAction.STOP)


def has_lost_peer(observed: Observed) -> bool:
    """Return True if a terminating worker can no longer take part in a save, because it is killed or its node lost."""
    if not observed.spec.ring:
        return False
    leaving = (p for p in observed.pods if p.is_worker and p.terminating is not None)
    return any(lost_nodes.cannot_answer(observed, p) or (p.end is not None and p.end.code == KILLED) for p in leaving)


def hurried(observed: Observed, decision: Decision, pods: Sequence[Pod]) -> Decision:
    """Return a decision that deletes `pods` with a shorter grace period if they would only wait for a dead peer."""
    spec = observed.spec
    grace = recovery.survivor_grace(spec)
    # An upload may need all of the time.
    if workers_may_save(observed) or grace == spec.grace_seconds or spec.stores_results:
        return decision
    slow = (p for p in pods if p.terminating is not None and p.terminating > observed.now + grace + 1)
    again = tuple(p for p in slow if p not in decision.kill and not p.is_saving)
    return replace(decision, delete=(*decision.delete, *again), delete_grace=int(grace))


def workers_may_save(observed: Observed) -> bool:
    """Return True if the workers may still begin a save. Otherwise they may be blocked on a peer that is dead.

    A save that has begun may not need that peer, which only its own pod can see; see `Report.is_saving`.
    """
    spec = observed.spec
    failure = observed.state.broken
    if failure is None:
        return not has_lost_peer(observed)
    if not spec.ring and spec.server.replication:
        return True  # They help to save a lost server's shard.
    leaving = next((p for p in observed.pods if p.uid == failure.uid and p.phase == "Running"), None)
    if has_lost_peer(observed):
        return False
    if leaving is not None and leaving.terminating is not None and not leaving.unreachable:
        return True  # It has got SIGTERM, whatever the reason.
    if not failure.uid or pod_ends.kind(failure.reason) not in ANNOUNCED:
        return False
    # The pod that leaves stays until Paceline's checkpoint is complete. A script's own may take longer.
    return spec.checkpoint is None or leaving is not None


def _server_grace(spec: TrainingSpec) -> float:
    """Return the grace period of the servers' or the coordinator's pods."""
    member = spec.all_reduce if spec.ring else spec.parameter_server
    template = None if member is None else member.template
    if template is None or template.spec.termination_grace_period_seconds is None:
        return spec.grace_seconds
    return template.spec.grace_seconds
