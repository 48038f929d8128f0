"""A decision, and what it depends on. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from paceline_core.launch import Role
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions.observe import Pod
from paceline_operator.decisions.persisted_state import PersistedState

COORDINATOR = f"{Role.COORDINATOR}-0"
SIGNALLED = 128  # an exit code beyond it: a signal ended the program
NEEDLESS_SECONDS = 60.0  # after the end of the servers, for a worker in another's place to end by itself
REQUEUE_SECONDS = 5.0  # while pods do not start, do not end, or are being taken away


@dataclass(frozen=True)
class DecisionSettings:
    """The operator's settings that decisions depend on."""

    force_delete_seconds: float = 60.0  # after its time of grace, for a pod that does not go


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
    joined: bool = False  # the training says that all workers have joined
    # worker processes in whose place another can go on, as the training says; None: it has not been asked yet
    replaceable: frozenset[int] | None = None
    told_at: float | None = None  # when it said so; None: at an end, after which it says nothing else
    servers_end: bool = False  # the training says that a server was told to end
    lost: Mapping[int, int] = field(default_factory=dict)  # worker processes it has lost, and their incarnations
    done: frozenset[int] = frozenset()  # worker processes that have told that nothing comes after them

    @property
    def scales(self) -> bool:
        """Whether another number of workers is asked for than this attempt began with."""
        return self.state.workers not in (None, self.spec.workers.replicas)

    @property  # not cached: it would refer to itself, and be garbage that only a search finds
    def as_begun(self) -> "Observed":
        """The same with as many workers as this attempt began with."""
        if not self.scales:
            return self
        workers = self.spec.workers.model_copy(update={"replicas": self.state.workers})
        return replace(self, spec=self.spec.model_copy(update={"workers": workers}))

    @cached_property
    def current(self) -> list[Pod]:
        """The pods of this attempt."""
        return [p for p in self.pods if p.attempt == self.state.attempt]

    def replaces_alone(self, role: Role, ordinal: int) -> bool:
        """Whether this pod is replaced when it is lost while the others go on, or wait for it where it was."""
        if role is Role.COORDINATOR:
            return self.spec.coordinator_returns and not self.servers_end
        if role is not Role.WORKER or not self.spec.replaces_alone or self.servers_end:
            return False
        if not self.spec.knobs.replaced_where_it_was:
            return True
        if self.spec.knobs.held_by_workers:
            others = (p for p in self.current if p.is_worker and p.ordinal != ordinal and not p.stopped)
            if not any(p.phase == "Running" for p in others):
                return False
        if self.replaceable is None:  # as when the operator was just started: the training fails if another cannot
            return self.state.joined
        processes = self.spec.workers.processes
        return self.replaceable.issuperset(range(ordinal * processes, (ordinal + 1) * processes))

    @cached_property
    def ended_workers(self) -> frozenset[int]:
        """The workers of this attempt whose scripts have ended well; what is persisted outlives its pod.

        Of one that is done its pod may have been taken away, or killed, since.
        """
        workers = [p for p in self.current if p.is_worker]
        run = {p.ordinal for p in workers if p.runs and not (self._is_needless(p) or _is_overdue(self, p))}
        # of a node whose clock is behind, one that was told to end seems to have ended before
        ended = {p.ordinal for p in workers if p.succeeded and not self.state.has_failure_of(p)}
        return self.state.ended | ended | (self.done_workers - run)

    @cached_property
    def done_workers(self) -> frozenset[int]:
        """The workers whose scripts have come to their end, as all their processes told: whatever happens to them now.

        Another in such a one's place has nothing to do, and may not even find servers. One that then ended itself as
        failed has failed.
        """
        processes = self.spec.workers.processes
        failed = {p.ordinal for p in self.current if p.is_worker and has_ended_itself_as_failed(p)}
        begun = {n // processes for n in self.done} - failed
        return frozenset(w for w in begun if self.done.issuperset(range(w * processes, (w + 1) * processes)))

    @property
    def coordinator_was_lost(self) -> bool:
        """Whether workers of this attempt may know a coordinator that is there no more, and has none in its place."""
        return COORDINATOR in self.state.delays

    @property
    def is_unheard(self) -> bool:
        """Whether a coordinator is there to which workers have not come back that had joined one before it."""
        return self.spec.ring and self.state.joined and self.replaceable is not None and not self.joined

    @cached_property
    def servers_ended(self) -> bool:
        """Whether all servers are there to tell that they ended well, whether they were told to or not."""
        servers = [p for p in self.current if not p.is_worker]
        wanted = sum(role is not Role.WORKER for role, _ in pods_of(self.spec))
        return len(servers) == wanted and all(p.phase == "Succeeded" for p in servers)

    def _is_needless(self, pod: Pod) -> bool:
        """Whether it was made in the place of one that had come to its end, and all servers have ended since."""
        return pod.failures != 0 and self.servers_ended and self.now >= self._end_of_servers + NEEDLESS_SECONDS

    @cached_property  # it is asked for each pod
    def _end_of_servers(self) -> float:
        return max(p.noticed or self.now for p in self.current if not p.is_worker)


@dataclass(frozen=True)
class Decision:
    """The state to persist, or what to do; `requeue_after`: decide again in so many seconds."""

    state: PersistedState
    create: tuple[tuple[Role, int], ...] = ()
    delete: tuple[Pod, ...] = ()
    kill: tuple[Pod, ...] = ()  # without grace: the node that should end them is lost
    remove: bool = False  # the training itself
    requeue_after: float | None = None

    def cannot_be_undone(self, before: PersistedState) -> bool:
        """Whether it ends the training or this attempt, or takes a pod for lost because it is not there.

        Or deletes a pod of a later attempt: what is known of the training may be older than that pod.
        """
        later = any(pod.attempt > before.attempt for pod in self.delete)
        unseen = any(not it.uid for it in self.state.failures if it not in before.failures)
        ends = self.state.result != before.result or (self.state.broken is not None and before.broken is None)
        return self.remove or ends or unseen or later

    def may_be_premature(self, it: Observed) -> bool:
        """Whether it cannot be undone, and what is not known yet might lead to another: not so when all ended well."""
        has_succeeded = it.state.result is None and self.state.result == "Succeeded" and it.servers_ended
        return self.cannot_be_undone(it.state) and not has_succeeded


def pods_of(spec: TrainingSpec) -> list[tuple[Role, int]]:
    """The pods of a training: (role, ordinal)."""
    return [*servers_of(spec), *((Role.WORKER, i) for i in range(spec.workers.replicas))]


def servers_of(spec: TrainingSpec) -> list[tuple[Role, int]]:
    """Those of them to which workers connect."""
    return [(Role.COORDINATOR, 0)] if spec.ring else [(Role.SERVER, i) for i in range(spec.server.replicas)]


def finish(it: Observed, result: str, reason: str, message: str) -> Decision:
    """The training is over."""
    state = replace(it.state, result=result, reason=reason, message=message, completion=it.now)
    return Decision(replace(state, generation=it.generation), requeue_after=0)


def clear(it: Observed, pods: Sequence[Pod]) -> Decision:
    """Delete these pods; those that are long overdue without grace, unless only a finalizer holds them."""
    kill = tuple(p for p in pods if _is_overdue(it, p) and not p.finalizers)
    delete = tuple(p for p in pods if p.terminating is None)
    return Decision(it.state, delete=delete, kill=kill, requeue_after=REQUEUE_SECONDS if pods else None)


def soonest(decision: Decision, seconds: float | None) -> Decision:
    """The decision, requeued after so many seconds at the latest."""
    times = [t for t in (decision.requeue_after, seconds) if t is not None]
    return replace(decision, requeue_after=max(0.0, min(times)) if times else None)


def has_ended_itself_as_failed(pod: Pod) -> bool:
    """Whether its own script or Paceline made it fail, and neither a signal nor another process did."""
    if pod.phase != "Failed" or pod.stopped or pod.end is None:
        return False
    return 0 < pod.end.code <= SIGNALLED and not pod.end.details.get("victim")


def _is_overdue(it: Observed, pod: Pod) -> bool:
    return pod.terminating is not None and it.now > pod.terminating + it.settings.force_delete_seconds
