"""Everything that the operator knows about one training when it decides. Pure."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from paceline_core.diagnosis.memory import MemoryStatus
from paceline_core.failures.explanation import is_widespread
from paceline_core.failures.states import Explanation
from paceline_core.failures.symptoms import SIGNALLED
from paceline_core.lifecycle import recovery
from paceline_core.lifecycle.in_place import RecordState
from paceline_core.lifecycle.injection import Injection
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.manifest.results_policy import Outcome
from paceline_core.manifest.role_templates import Templates
from paceline_core.spec import TrainingSpec
from paceline_operator.inputs import termination_message
from paceline_operator.inputs.contacts import AddressProbe, Contacts
from paceline_operator.inputs.persisted_state import COORDINATOR, EndedServers, PersistedState
from paceline_operator.inputs.pod_view import ContainerExit, Pod, Trouble
from paceline_operator.objects import labels
from paceline_operator.objects.records import RecordPlan

UNNEEDED_SECONDS = 60.0  # Time for a replacement worker to exit by itself after the servers have ended.
TRANSFER_SECONDS = 3600.0  # The longest that a pod can delay its deletion or a restart by transferring its results.


@dataclass(frozen=True)
class DecisionSettings:
    """The operator's settings that decisions depend on."""

    force_delete_seconds: float = 60.0  # Force-delete a pod this long after its grace period.
    runtime: Injection | None = None  # Where pods copy Paceline from.
    allows_root: bool = True  # Under the launcher Command, pods may run as root if their image does.


@dataclass(frozen=True)
class Observed:
    """Everything that a decision depends on."""

    spec: TrainingSpec
    namespace: str
    generation: int
    state: PersistedState
    pods: Sequence[Pod]
    now: float
    settings: DecisionSettings = DecisionSettings()
    joined: bool = False  # The training reports that all workers have joined.
    # Ranks that a replacement can resume, as the training reports. None until it has been polled.
    replaceable: frozenset[int] | None = None
    reported_at: float | None = None  # Time of that report. None for a termination message, which is final.
    servers_end: bool = False  # The training reports that a server is terminating.
    lost: Mapping[int, int] = field(default_factory=dict)  # rank -> incarnation, for workers reported lost
    done: frozenset[int] = frozenset()  # Ranks that have reported that they have no work left.
    templates: Templates | None = None  # Those of the spec.
    hold: Trouble | None = None  # Why its queue does not let the training run.
    hung: frozenset[int] = frozenset()  # Ranks that the training reports as the cause of a stall.
    slowest: int | None = None  # The rank that it reports as slow, for a cause that a machine can have.
    linked: frozenset[str] = frozenset()  # UIDs of the pods whose entrypoints report to the operator.
    was_linked: frozenset[str] = frozenset()  # Those that have ever reported to this operator.
    probes: Sequence[AddressProbe] = ()
    record: RecordPlan | None = None
    record_states: Mapping[str, RecordState] = field(default_factory=dict)  # By the UID of the pod that reports it.
    tolerating: frozenset[Role] = frozenset()  # Roles whose template has its own toleration for an unreachable node.
    marks: Mapping[str, str] = field(default_factory=dict)  # Of the cluster's nodes that are marked as broken.
    marked_since: Mapping[str, float] = field(default_factory=dict)  # Of those whose mark has a time.
    unreachable_nodes: frozenset[str] = frozenset()  # Kubernetes has lost contact with them.
    cordoned_nodes: frozenset[str] = frozenset()
    is_only_node: bool = False  # The cluster is known to have just one node.
    has_karpenter: bool = False  # Karpenter manages some of the cluster's nodes.
    # The broken nodes that its Workload, which Kueue has yet to admit, leaves out, each with the time of that request.
    queued_without: Mapping[str, float] = field(default_factory=dict)
    saves_before_stop: bool | None = None  # By Paceline or its own handler. None until it has reported a step.
    has_stepped: bool = False  # Any attempt has made a step.
    stepped_attempt: int | None = None  # The latest one that has, according to the ledger.
    silent_ranks: frozenset[int] = frozenset()
    is_linking: bool = False  # For a few seconds: some entrypoints have yet to be asked about their processes.
    # The control server and the furthest ended worker, even if they are gone. A command's coordinator may be older.
    last_seen: Sequence[Pod] = ()
    # These are as last reported in this attempt.
    memory: Mapping[int, MemoryStatus] = field(default_factory=dict)  # By rank.
    stepped_at: float | None = None  # When a report last showed a new step of any worker, or the first one arrived.
    stall: Explanation | None = None
    pod_of_rank: Mapping[int, int] = field(default_factory=dict)  # With the launcher Command, which chooses them.

    @property
    def scales(self) -> bool:
        """Return True if the desired worker count differs from the one this attempt started with."""
        return self.state.workers not in (None, self.spec.workers.replicas)

    @property  # Not cached: it would create a reference cycle that only the garbage collector can free.
    def as_started(self) -> "Observed":
        """Return this observation with the worker count that the attempt started with."""
        if not self.scales:
            return self
        workers = self.spec.workers.model_copy(update={"replicas": self.state.workers})
        return replace(self, spec=self.spec.model_copy(update={"workers": workers}))

    @cached_property
    def credible_marks(self) -> dict[str, str]:
        """Return the marks of the training's nodes that can explain a failure, by node.

        Health checkers also set false marks, and some never clear them. A mark does not count if it is older than the
        pods on its node, or if most of the training's nodes are marked.
        """
        pods = [pod for pod in self.pods if pod.node] if self.marks else []
        marked = {pod.node for pod in pods if pod.node in self.marks}
        workers = {pod.node for pod in pods if pod.is_worker}
        if is_widespread(len(marked & workers), len(workers)):
            return {}
        newer = (pod for pod in pods if self.marked_since.get(pod.node, math.inf) >= (pod.scheduled or 0.0))
        return {pod.node: self.marks[pod.node] for pod in newer if pod.node in marked}

    @cached_property
    def current(self) -> list[Pod]:
        """Return the pods of the current attempt.

        A server whose success is recorded stays among them after its pod has been removed, as by a drain.
        """
        pods = [p for p in self.pods if p.attempt == self.state.attempt]
        if self.state.ended_servers is None:
            return pods
        servers = {p.ordinal: p for p in self._recorded_servers(self.state.ended_servers)}
        servers |= {p.ordinal: p for p in pods if not p.is_worker and (p.succeeded or p.ordinal not in servers)}
        return [*(servers[ordinal] for ordinal in sorted(servers)), *(p for p in pods if p.is_worker)]

    def _recorded_servers(self, ended: EndedServers) -> list[Pod]:
        """Return the servers that have succeeded, rebuilt from the status. They have no name and no UID."""
        summary = ContainerExit(0, message=ended.message, details=termination_message.details(ended.message))
        return [
            Pod(
                name="",
                uid="",
                role=role,
                ordinal=ordinal,
                attempt=self.state.attempt,
                phase="Succeeded",
                created=self.state.attempt_start,
                end=summary if ordinal == 0 else ContainerExit(0),
                finished=ended.time,
                noticed=ended.time,
                injection=labels.of_injection(self.state.injection) if self.state.injection else "",
            )
            for role, ordinal in pods_of(self.spec)
            if role is not Role.WORKER and ordinal in ended.ordinals
        ]

    @cached_property
    def by_replica(self) -> dict[str, Pod]:
        """Return the pods of the current attempt by their replica's name."""
        return {pod.replica: pod for pod in self.current}

    @cached_property
    def contacts(self) -> Contacts:
        """Return a snapshot of which of the training's nodes are reachable."""
        return Contacts(self.pods, self.linked, self.probes, self.now)

    def ranks_of(self, pod: Pod) -> Sequence[int]:
        """Return the ranks of a pod's workers."""
        if self.spec.runs_command:
            return [rank for rank, ordinal in self.pod_of_rank.items() if pod.is_worker and ordinal == pod.ordinal]
        processes = self.spec.workers.processes if pod.is_worker else 0
        return range(pod.ordinal * processes, (pod.ordinal + 1) * processes)

    def ordinal_of(self, rank: int) -> int | None:
        """Return the ordinal of a rank's pod, or None if it is not known."""
        return self.pod_of_rank.get(rank) if self.spec.runs_command else rank // self.spec.workers.processes

    def is_transferring(self, pod: Pod) -> bool:
        """Return True if the pod is restoring or uploading its results, or is holding them for the client."""
        is_busy = pod.results in (Outcome.TRANSFERRING, Outcome.RETRYING) and pod.uid in self.linked
        return is_busy and self.now < pod.results_since + TRANSFER_SECONDS

    def is_overdue(self, pod: Pod) -> bool:
        """Return True if a terminating pod has outlasted its grace period for so long that it is force-deleted."""
        return pod.terminating is not None and self.now > pod.terminating + self.settings.force_delete_seconds

    def replaces_alone(self, role: Role, ordinal: int) -> bool:
        """Return True if this pod is replaced individually when lost, while the others continue or wait for it."""
        if role is Role.COORDINATOR:
            return self.spec.replaces_coordinator and not self.servers_end
        if self.spec.stores_results and ordinal * self.spec.workers.processes in self.done:
            return False  # Its results are lost with its pod, and only a new attempt writes them again.
        others = (p for p in self.current if p.is_worker and p.ordinal != ordinal and not p.stopped)
        return role is Role.WORKER and recovery.replaces_worker_alone(
            self.spec,
            servers_continue=not self.servers_end,
            peer_runs=lambda: any(p.phase == "Running" for p in others),
            has_snapshot=lambda: self._has_snapshot(ordinal),
        )

    def _has_snapshot(self, ordinal: int) -> bool:
        # Not polled yet, as after an operator restart. If the replacement cannot resume, the training itself fails.
        if self.replaceable is None:
            return self.state.joined
        processes = self.spec.workers.processes
        return self.replaceable.issuperset(range(ordinal * processes, (ordinal + 1) * processes))

    @cached_property
    def ended_workers(self) -> frozenset[int]:
        """Return the workers of this attempt whose scripts have succeeded. The persisted set outlives the pods.

        A worker that reported being done counts even if its pod has since been deleted or killed.
        """
        workers = [p for p in self.current if p.is_worker]
        running = {p.ordinal for p in workers if p.runs and not (self._is_unneeded(p) or self.is_overdue(p))}
        # If a node's clock is behind, a terminated worker appears to have finished before its termination.
        ended = {p.ordinal for p in workers if p.succeeded and not self.state.has_failure_of(p)}
        return self.state.ended | ended | (self.done_workers - running)

    @cached_property
    def done_workers(self) -> frozenset[int]:
        """Return the workers whose processes have all reported the end of the script, whatever happens to them next.

        A replacement for such a worker has nothing to do and may not even find the servers. A worker that afterwards
        fails by itself is excluded, and so is one that still has to save its results.
        """
        if self.spec.stores_results:
            return frozenset()
        processes = self.spec.workers.processes
        failed = {p.ordinal for p in self.current if p.is_worker and failed_on_its_own(p)}
        candidates = {n // processes for n in self.done} - failed
        return frozenset(w for w in candidates if self.done.issuperset(range(w * processes, (w + 1) * processes)))

    @property
    def coordinator_was_lost(self) -> bool:
        """Return True if the coordinator was lost in this attempt, and its replacement may not exist yet."""
        return COORDINATOR in self.state.delays

    @property
    def awaits_rejoin(self) -> bool:
        """Return True if the workers joined an earlier coordinator and have not rejoined its replacement."""
        return self.spec.ring and self.state.joined and self.replaceable is not None and not self.joined

    @cached_property
    def servers_ended(self) -> bool:
        """Return True if all server pods exist and have succeeded, whether or not they were terminated."""
        servers = [p for p in self.current if not p.is_worker]
        wanted = sum(role is not Role.WORKER for role, _ in pods_of(self.spec))
        return len(servers) == wanted and all(p.phase == "Succeeded" for p in servers)

    def _is_unneeded(self, pod: Pod) -> bool:
        """Return True if the pod is a replacement that is still running long after all servers have ended."""
        if self.spec.results is not None:
            return False  # It may be waiting for the client to fetch its results.
        return pod.failures != 0 and self.servers_ended and self.now >= self._end_of_servers + UNNEEDED_SECONDS

    @cached_property  # Read once for each pod.
    def _end_of_servers(self) -> float:
        return max(p.noticed or self.now for p in self.current if not p.is_worker)


def failed_on_its_own(pod: Pod) -> bool:
    """Return True if the pod failed with an error in its script or in Paceline, not by a signal or a peer's failure."""
    if pod.phase != "Failed" or pod.stopped or pod.end is None:
        return False
    return 0 < pod.end.code <= SIGNALLED and not pod.end.details.get("victim")
