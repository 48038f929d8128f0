"""Decide which nodes a training's new pods avoid or may not use, and when a straggler is replaced. Pure."""

from dataclasses import replace

from paceline_core.failures.ends import End
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.reporting.timestamps import whole
from paceline_operator.decisions import node_penalties
from paceline_operator.decisions.node_penalties import NodeEvidence, NodeFinding
from paceline_operator.inputs import node_records, pod_ends
from paceline_operator.inputs.node_records import EXCLUDED_SECONDS, NodeRecord
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState, SlowPod
from paceline_operator.inputs.pod_ends import STRAGGLER_REPLACED
from paceline_operator.inputs.pod_view import Pod

SLOW_SECONDS = 600.0  # Without workers.replaceStragglers, a straggler's node is avoided after this long.


def avoided(observed: Observed) -> tuple[str, ...]:
    """Return the names of the nodes that new pods avoid."""
    return tuple(record.name for record in _records(observed, observed.state) if record.is_avoided)


def excluded(observed: Observed, role: Role = Role.WORKER) -> tuple[str, ...]:
    """Return the nodes that new pods of a role may not use.

    An exclusion that ends too far in the future is ignored, because a wrong clock must have written it.
    """
    now = observed.now
    return tuple(
        each.name
        for each in observed.state.nodes
        if now < each.excluded_until <= now + 2 * EXCLUDED_SECONDS or (each.is_broken and role is Role.WORKER)
    )


def held_back(observed: Observed) -> list[Pod]:
    """Return the unscheduled pods to recreate, because their affinity excludes a node that is allowed again."""
    waiting = [pod for pod in observed.current if pod.excluded_nodes and pod.has_no_node]
    return [pod for pod in waiting if not pod.excluded_nodes.issubset(excluded(observed, pod.role))]


def after_report(observed: Observed, state: PersistedState) -> PersistedState:
    """Return the state updated from the latest report: track the straggler, and add strikes to slow or hung nodes."""
    state = replace(state, nodes=_records(observed, state))
    if observed.reported_at is None:
        return state
    slow = _straggler(observed)
    straggler = None
    if slow is None:
        state = replace(state, slow_pod=None)
    elif state.slow_pod is None or state.slow_pod.uid != slow.uid:
        state = replace(state, slow_pod=SlowPod(slow.uid, whole(observed.reported_at)))
    elif _has_lasted(observed, state):
        straggler = NodeFinding.of(slow, _slowness(observed, slow))
    stalled = _workers(observed, observed.hung)
    if not (stalled or straggler):
        return state
    return node_penalties.applied(NodeEvidence(replace(observed, state=state), stalled=stalled, straggler=straggler))


def straggler_to_replace(observed: Observed) -> End | None:
    """Return an `End` for the straggler that `workers.replaceStragglers` should replace now, or None."""
    policy = observed.spec.workers.replace_stragglers
    pod = None if policy is None else _straggler(observed)
    if policy is None or pod is None or not _has_lasted(observed, observed.state):
        return None
    replaced = observed.state.restarts_by_reason.get(Role.WORKER, {}).get(pod_ends.kind(STRAGGLER_REPLACED), 0)
    # A pod on a node that it tried to avoid shows that no other node has room.
    if replaced >= policy.limit or pod.is_on_avoided_node or not _is_undisturbed(observed):
        return None
    message = f"{_slowness(observed, pod)} on node {pod.node} (workers.replaceStragglers)"
    return End(pod.replica, STRAGGLER_REPLACED, message, is_disruption=True)


def _is_undisturbed(observed: Observed) -> bool:
    """Return True if all pods are training, so that a checkpoint can be saved before a worker leaves."""
    running = [p for p in observed.current if p.phase == "Running" and not p.stopped]
    is_whole = len(running) == len(pods_of(observed.spec)) and not any(map(observed.state.has_failure_of, running))
    return is_whole and observed.joined and not (observed.done or observed.hung or observed.servers_end)


def _straggler(observed: Observed) -> Pod | None:
    return next(iter(_workers(observed, frozenset(() if observed.slowest is None else (observed.slowest,)))), None)


def _workers(observed: Observed, ranks: frozenset[int]) -> list[Pod]:
    """Return the running pods of these ranks."""
    ordinals = {observed.ordinal_of(rank) for rank in ranks}
    pods = observed.current if ordinals else ()
    return [p for p in pods if p.is_worker and p.ordinal in ordinals and p.phase == "Running" and not p.stopped]


def _has_lasted(observed: Observed, state: PersistedState) -> bool:
    """Return True if the pod has been the straggler for the required time, according to the latest report.

    Elapsed time without a new report is not enough.
    """
    if state.slow_pod is None or observed.reported_at is None:
        return False
    return observed.reported_at >= state.slow_pod.since + _slow_seconds(observed)


def _slow_seconds(observed: Observed) -> float:
    policy = observed.spec.workers.replace_stragglers
    return SLOW_SECONDS if policy is None else policy.after_seconds


def _slowness(observed: Observed, pod: Pod) -> str:
    return f"{pod.replica} was the straggler for {_slow_seconds(observed):.0f} s"


def _records(observed: Observed, state: PersistedState) -> tuple[NodeRecord, ...]:
    return node_records.bounded(state.nodes, observed.spec.run_policy.max_avoided_nodes)
