"""The table from the evidence about a node to what happens to that node, and for how long. Pure.

Each row of `RULES` finds the pods whose nodes it applies to. All rows see the same state, and their penalties are then
applied in order. docs/generate_node_rules.py makes the manual's table from these rows.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import NamedTuple

from paceline_core.failures import symptoms
from paceline_core.failures.ends import COMMAND_FAILED, QUARANTINED, End
from paceline_core.failures.policy import Action, rule_of
from paceline_core.failures.symptoms import BROKEN_LINK, HUNG, Origin
from paceline_core.reporting.timestamps import whole
from paceline_operator.decisions import bad_hardware
from paceline_operator.inputs import node_records
from paceline_operator.inputs.node_records import AVOIDED_STRIKES, EXCLUDED_SECONDS, NodeRecord, Sighting
from paceline_operator.inputs.observed import Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_ends import LINK_BROKEN, NODE_LOST, WORKER_LOST
from paceline_operator.inputs.pod_view import Pod

# Failures that a node can cause. The others come from the manifest, a user or the scheduler.
SUSPICIOUS = (
    "ScriptFailed",
    "ExitCode",
    "StartError",
    "PodFailed",
    "NodeRefused",
    NODE_LOST,
    WORKER_LOST,
    COMMAND_FAILED,
    HUNG,
    QUARANTINED,
)


class Penalty(Enum):
    """A consequence for a node. Its value says what happens, and for how long."""

    SUSPECT = "It is only remembered.", "-"
    CLEAR = "Its strikes are removed.", "-"
    STRIKE = "It gets a strike, and is avoided after two.", "The rest of the training"
    AVOID = "It is avoided.", "The rest of the training"
    EXCLUDE = "New pods may not use it.", f"{EXCLUDED_SECONDS:g} s"
    BROKEN = "New workers may not use it.", "Until one has waited for `startTimeoutSeconds`; then it is avoided"


class NodeFinding(NamedTuple):
    """A node to which a rule applies. `pod_id` is the `run_id` of the pod that had the trouble."""

    node: str
    pod_id: str
    message: str
    sighting: Sighting | None = None

    @classmethod
    def of(cls, pod: Pod, message: str, sighting: Sighting | None = None) -> "NodeFinding":
        """Return the finding for the node of a pod."""
        return cls(pod.node, pod.run_id, message, sighting)


@dataclass(frozen=True)
class NodeEvidence:
    """New facts about a training's pods: failures that were seen together, or the contents of a report."""

    observed: Observed
    failed: Sequence[End] = ()
    restarts_all: bool = False
    stalled: Sequence[Pod] = ()
    straggler: NodeFinding | None = None  # One that has lasted.

    def pod(self, end: End) -> Pod:
        """Return the pod that has failed."""
        return self.observed.by_replica[end.replica]

    def marked(self) -> dict[str, Pod]:
        """Return one of the training's pods for each node with a credible mark."""
        return {pod.node: pod for pod in self.observed.current if pod.node in self.observed.credible_marks}

    def sightings(self, symptom: str) -> dict[str, Sighting]:
        """Return the earlier occurrences of an error, by node."""
        records = self.observed.state.nodes
        return {each.name: each.sighting for each in records if each.sighting and each.sighting.symptom == symptom}


class NodeRule(NamedTuple):
    """One row of the table. `evidence` is a phrase for the manual."""

    evidence: str
    find: Callable[[NodeEvidence], Iterator[NodeFinding]]
    penalty: Penalty


def _lone_failure(evidence: NodeEvidence) -> Iterator[tuple[Pod, End]]:
    """Yield the first failure that its node may have caused, unless there are such failures on several nodes."""
    suspects = [(evidence.pod(end), end) for end in evidence.failed if _is_suspicious(evidence.observed, end)]
    if len({pod.node for pod, _ in suspects}) == 1:
        yield suspects[0]


def _is_suspicious(observed: Observed, end: End) -> bool:
    # These report the hang of any worker. `_stall` knows which one.
    names_another = end.reason == HUNG and (observed.spec.runs_command or not end.is_worker)
    is_retried = rule_of(end).action not in (Action.FAIL, Action.CONTINUE)
    is_of_hardware = symptoms.origin(end.process) is Origin.HARDWARE
    return end.reason in SUSPICIOUS and is_retried and not (end.is_victim or names_another or is_of_hardware)


def _crash(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for pod, end in _lone_failure(evidence):
        if end.reason != QUARANTINED and symptoms.origin(end.process) is not Origin.USUALLY_A_BUG:
            yield NodeFinding.of(pod, f"{pod.replica} failed ({end.reason})")


def _quarantine(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for pod, end in _lone_failure(evidence):
        if end.reason == QUARANTINED:
            yield NodeFinding.of(pod, f"{pod.replica} failed ({end.reason})")


def _stall(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    if len({pod.node for pod in evidence.stalled}) == 1:
        yield NodeFinding.of(evidence.stalled[0], f"{evidence.stalled[0].replica} stalled")


def _straggler(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    if evidence.straggler is not None:
        yield evidence.straggler


def _likely_bug(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for pod, end in _lone_failure(evidence):
        if symptoms.origin(end.process) is Origin.USUALLY_A_BUG:
            sighting = Sighting(end.process.symptom, pod.replica, end.step or 0)
            yield NodeFinding.of(pod, f"{pod.replica} failed ({end.reason})", sighting)


def _bug_follows_worker(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for found in _likely_bug(evidence):
        assert found.sighting is not None, "it is remembered"
        for node, earlier in evidence.sightings(found.sighting.symptom).items():
            if node != found.node and earlier.replica == found.sighting.replica:
                yield found._replace(node=node)


def _bug_follows_node(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for found in _likely_bug(evidence):
        assert found.sighting is not None, "it is remembered"
        earlier = evidence.sightings(found.sighting.symptom)
        follows_step = any(each.step == found.sighting.step for each in earlier.values())
        if found.node in earlier and not follows_step and not any(_bug_follows_worker(evidence)):
            yield found._replace(message="the same error of a GPU occurred twice, at different steps")


def _hardware_faults(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for end in (end for end in evidence.failed if end.is_hardware):
        why = symptoms.meaning(end.process) if symptoms.origin(end.process) else "its node is marked as broken"
        yield NodeFinding.of(evidence.pod(end), f"{end.replica} failed: {why}")


def _hardware_fault(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    marked = evidence.marked()
    return (each for each in _hardware_faults(evidence) if each.node in marked or not marked)


def _fault_beside_mark(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    marked = evidence.marked()
    return (each for each in _hardware_faults(evidence) if marked and each.node not in marked)


def _mark(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for node, pod in evidence.marked().items() if evidence.restarts_all else ():
        yield NodeFinding.of(pod, f"a health checker has set {evidence.observed.marks[node]}")


def _ends_of_transfer(evidence: NodeEvidence) -> list[Pod]:
    has_own_failure = not all(end.is_victim for end in evidence.failed)
    return [] if has_own_failure else bad_hardware.failed_transfer(evidence.observed, evidence.failed)


def _second_transfer(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    again = [pod for pod in _ends_of_transfer(evidence) if pod.node in evidence.sightings(BROKEN_LINK.name)]
    return (NodeFinding.of(pod, f"transfers of {pod.replica} failed twice") for pod in again[:1])


def _first_transfer(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    for pod in () if any(_second_transfer(evidence)) else _ends_of_transfer(evidence):
        yield NodeFinding.of(pod, f"a transfer of {pod.replica} failed", Sighting(BROKEN_LINK.name, pod.replica))


def _silence(evidence: NodeEvidence) -> Iterator[NodeFinding]:
    """Find the lost or cut-off nodes that Kubernetes has yet to notice, and so would still use."""
    observed = evidence.observed
    for end in evidence.failed if len(observed.contacts.nodes) > 1 else ():
        pod = evidence.pod(end)
        is_cut_off = end.reason in (NODE_LOST, WORKER_LOST) and pod.runs and pod.node not in observed.contacts.reached
        is_noticed = pod.unreachable or pod.node in observed.unreachable_nodes
        if (is_cut_off or end.reason == LINK_BROKEN) and not is_noticed:
            yield NodeFinding.of(pod, end.message)


RULES = (
    NodeRule(
        "A pod fails, and no other node has a failure of its own. A kill for memory does not count.",
        _crash,
        Penalty.STRIKE,
    ),
    NodeRule("Only its workers hang.", _stall, Penalty.STRIKE),
    NodeRule("A worker is quarantined for non-finite gradients.", _quarantine, Penalty.AVOID),
    NodeRule("A worker stays the straggler for 10 minutes, or as `replaceStragglers` says.", _straggler, Penalty.AVOID),
    NodeRule(
        "An illegal memory access, a device-side assertion or a lack of GPU memory.", _likely_bug, Penalty.SUSPECT
    ),
    NodeRule("That error recurs there, at another step.", _bug_follows_node, Penalty.AVOID),
    NodeRule("That error follows the worker to another node.", _bug_follows_worker, Penalty.CLEAR),
    NodeRule(
        "It stops answering while the training makes no steps, or cannot reach another node.", _silence, Penalty.EXCLUDE
    ),
    NodeRule(
        "An uncorrectable ECC or NVLink error, a failed access to a peer's memory, a GPU that is lost or not "
        "initialized, or any failure on a marked node. The reason is `HardwareFault`.",
        _hardware_fault,
        Penalty.BROKEN,
    ),
    NodeRule(
        "Such an error while only another node is marked, because a fault can surface on peers.",
        _fault_beside_mark,
        Penalty.AVOID,
    ),
    NodeRule("It is marked when all processes restart.", _mark, Penalty.BROKEN),
    NodeRule("It is one end of an InfiniBand transfer that fails with status 12.", _first_transfer, Penalty.SUSPECT),
    NodeRule("It is one end of a second such transfer.", _second_transfer, Penalty.BROKEN),
)


def applied(evidence: NodeEvidence) -> PersistedState:
    """Return the state with the penalties that follow from the evidence."""
    observed = evidence.observed
    records = observed.state.nodes
    for rule in RULES:
        for found in rule.find(evidence):
            if node_records.NODE_NAME.fullmatch(found.node):
                records = _penalized(records, found, rule.penalty, observed)
    return replace(observed.state, nodes=records)


def _penalized(
    records: Sequence[NodeRecord], found: NodeFinding, penalty: Penalty, observed: Observed
) -> tuple[NodeRecord, ...]:
    limit = observed.spec.run_policy.max_avoided_nodes
    new = NodeRecord(found.node, 0, found.pod_id, found.message)
    before = next((each for each in records if each.name == found.node), new)
    match penalty:
        case Penalty.STRIKE | Penalty.AVOID:
            strikes = 1 if penalty is Penalty.STRIKE else AVOIDED_STRIKES
            return node_records.with_strike(records, replace(new, strikes=strikes), limit)
        case Penalty.SUSPECT:
            record = replace(before, sighting=found.sighting)
        case Penalty.CLEAR:
            record = before if before.is_broken else replace(before, strikes=0)
        case Penalty.EXCLUDE:
            record = replace(before, excluded_until=whole(observed.now + EXCLUDED_SECONDS))
        case Penalty.BROKEN:
            record = replace(new, strikes=AVOIDED_STRIKES, is_broken=True)
    return node_records.with_record(records, record, limit)
