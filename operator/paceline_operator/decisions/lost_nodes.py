"""Decide when to give up on an unresponsive node and replace its pods. Pure.

Replacing healthy pods is worse than waiting, so a node is given up only if the training has both lost contact with its
pods and stopped making steps. In these cases Kubernetes' own eviction decides instead, by default after five minutes:

* Most of the training's nodes are silent. The operator may be what is cut off, and the others may still be training.
* All workers of the launcher Command are silent. They need no coordinator, and Paceline cannot fence what they write.
* The pod's template has its own toleration for an unreachable node.

A pod that is given up is deleted without a grace period, because its kubelet cannot confirm that its processes ended.
"""

from collections import Counter

from paceline_core.failures.ends import End
from paceline_core.lifecycle.launch import Role
from paceline_core.reporting.timestamps import text
from paceline_operator.inputs.contacts import FRESH_SECONDS, ROUND_SECONDS, Silence
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.pod_ends import LINK_BROKEN, NODE_LOST, WORKER_LOST
from paceline_operator.inputs.pod_view import Pod

SUSPECT_SECONDS = 6.0  # Probing begins after this long without a step. The training is polled every 5 s.
STOPPED_SECONDS = 15.0


def seconds_until_probes(observed: Observed) -> float | None:
    """Return the seconds until the pods should probe each other: 0 for now, or None if no probes are planned."""
    nodes = observed.contacts.nodes
    if not observed.linked or len(nodes) < 2:
        return None
    pods = (pod for on_node in nodes.values() for pod in on_node)
    is_missed = any(p.uid in observed.was_linked and p.uid not in observed.linked for p in pods)
    if observed.state.result is not None and not is_missed:
        return None
    if is_missed or observed.lost or observed.stepped_at is None or any(p.phase == "Failed" for p in observed.current):
        return 0.0
    return max(0.0, observed.stepped_at + SUSPECT_SECONDS - observed.now)


def next_round(observed: Observed) -> float | None:
    """Return the seconds until the operator should next check whether to send probes, or None for no check."""
    seconds = seconds_until_probes(observed)
    return None if seconds is None else seconds or ROUND_SECONDS


def given_up(observed: Observed) -> dict[str, tuple[str, str]]:
    """Return the nodes whose pods are to be replaced now, each with the reason and a phrase that says why."""
    contacts = observed.contacts
    if not (contacts.silent or contacts.is_failing) or is_stepping(observed):
        return {}
    if not contacts.silent:
        return _end_of_broken_link(observed)
    workers = {pod.node for pods in contacts.nodes.values() for pod in pods if pod.is_worker}
    # A command cannot be training while one of its pods has yet to start.
    may_train = observed.spec.runs_command and not any(p.is_worker and _is_starting(p) for p in observed.current)
    if 2 * len(contacts.silent) > len(contacts.nodes) or (may_train and workers <= {*contacts.silent}):
        return {}
    lost = (node for node, silence in contacts.silent.items() if _is_lost(observed, node, silence))
    return {node: (NODE_LOST, f"its {silence_of(observed, node)}") for node in lost}


def end_of(observed: Observed, pod: Pod, nodes: dict[str, tuple[str, str]]) -> End | None:
    """Return an `End` for a pod that appears to run but must be replaced, or None.

    That is a pod on one of the `nodes` from `given_up`, or a worker with which the training has lost contact.
    """
    if _is_stranded(observed, pod) and not is_stepping(observed):
        message = f"{pod.replica}: its node {pod.node} became unreachable before the pod had started"
        return End(pod.replica, NODE_LOST, message, is_disruption=True)
    if pod.node in nodes and pod.runs:
        reason, why = nodes[pod.node]
        if reason == LINK_BROKEN or pod.role not in observed.tolerating:
            return End(pod.replica, reason, f"{pod.replica}: {why}", is_disruption=True)
    if not observed.lost or not pod.is_worker or pod.incarnation is None:
        return None
    if all(observed.lost.get(n) != pod.incarnation for n in observed.ranks_of(pod)):
        return None
    if (
        pod.role in observed.tolerating
        and pod.node not in observed.contacts.reached
        and len(observed.contacts.nodes) > 1
    ):
        return None
    node = f"its node {pod.node}".rstrip()
    why = f"the training lost contact with it, although its pod is running: {node} may be down or unreachable"
    return End(pod.replica, WORKER_LOST, f"{pod.replica}: {why}", is_disruption=True)


def silence_of(observed: Observed, node: str) -> str:
    """Return a phrase that says since when an unresponsive node has not answered."""
    return f"node {node} has not answered since {text(observed.contacts.silent[node].since)}"


def cannot_answer(observed: Observed, pod: Pod) -> bool:
    """Return True if a pod must be force-deleted, because its unresponsive node cannot confirm the termination."""
    if _is_stranded(observed, pod):
        return True
    silence = observed.contacts.silent.get(pod.node)
    keeps_its_wait = pod.role in observed.tolerating and pod.disruption is None
    return silence is not None and (silence.is_confirmed or silence.is_unreachable) and not keeps_its_wait


def is_stepping(observed: Observed) -> bool:
    """Return True if any worker has just reported a step."""
    return observed.stepped_at is not None and observed.now < observed.stepped_at + STOPPED_SECONDS


def _is_starting(pod: Pod) -> bool:
    return pod.phase == "Pending" and not pod.is_restarting


def _is_stranded(observed: Observed, pod: Pod) -> bool:
    """Return True for a pod that has not started, on a node that Kubernetes has lost. No probe can reach such a pod."""
    is_lost = pod.node in observed.unreachable_nodes and pod.node not in observed.contacts.reached
    return is_lost and _is_starting(pod) and pod.role not in observed.tolerating


def _is_lost(observed: Observed, node: str, silence: Silence) -> bool:
    """Return True if the training itself, and not only the operator, has lost contact with an unresponsive node."""
    pods = observed.contacts.nodes[node]
    if observed.spec.replicated and any(pod.role is Role.SERVER for pod in pods):
        # The other servers first save the lost shard from their replica, and then fail.
        return any(not pod.is_worker and pod.phase == "Failed" for pod in observed.current)
    was_linked = any(pod.uid in observed.was_linked for pod in pods)
    if silence.is_confirmed:
        return was_linked or silence.is_unreachable  # A network policy may take a while to admit a new pod.
    # No pod with a link can probe. So Kubernetes must agree, and the control server must see no steps.
    is_reporting = observed.reported_at is not None and observed.now < observed.reported_at + FRESH_SECONDS
    is_missed = was_linked or any(observed.silent_ranks.intersection(observed.ranks_of(pod)) for pod in pods)
    return silence.is_unreachable and is_reporting and is_missed


def _end_of_broken_link(observed: Observed) -> dict[str, tuple[str, str]]:
    """Choose the node to give up when some nodes cannot reach each other, and return it with a reason.

    It is the node with the most broken links. Ties go to a node without servers, and then to the one with the fewest
    pods.
    """
    links = observed.contacts.broken_links
    if not links:
        return {}
    counts = Counter(node for link in links for node in link)
    pods = observed.contacts.nodes
    node = min(
        counts, key=lambda each: (-counts[each], not all(p.is_worker for p in pods[each]), len(pods[each]), each)
    )
    other = next(a if b == node else b for a, b in links if node in (a, b))
    return {node: (LINK_BROKEN, f"its node {node} and node {other} cannot reach each other, although both are up")}
