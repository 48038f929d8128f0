"""The operator's decisions stay sound over random sequences of pod events."""

import os

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from paceline_core.lifecycle.in_place import OrderAction
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.modes import MODES
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs import pod_view
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import ContainerExit, Pod, Trouble
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import VICTIM

HISTORIES = int(os.environ.get("PACELINE_HISTORIES", "40"))  # 10,000 in `make sweep`
LOOKS = 300  # until a training of which nothing more happens is as it is asked for
SKEWS = (-3600.0, -5.0, 0.0, 0.0, 0.0, 5.0, 3600.0)  # of a node's clock, in seconds
CODES = (1, 7, 137, 143)
SAVED = {"everySteps": 10, "to": "/checkpoints"}


class History(RuleBasedStateMachine):
    """A state machine in which users, scripts, nodes, the clock and the operator act in random order."""

    @initialize(
        mode=st.sampled_from(sorted(MODES)),
        workers=st.integers(2, 4),
        saves=st.booleans(),
        limit=st.integers(0, 3),
        skew=st.sampled_from(SKEWS),
        links=st.booleans(),
        runs=st.booleans(),
    )
    def create(self, mode: str, workers: int, saves: bool, limit: int, skew: float, links: bool, runs: bool) -> None:
        more = {"checkpoint": SAVED} if saves else {}
        self.scene = Scene(a_spec(workers, strategy=mode, runPolicy={"backoffLimit": limit}, **more))
        self.scene.state, self.skew, self.made = PersistedState(), skew, 0
        self.links = links  # The trainer image can restart in place.
        for _ in range(3 if runs else 0):
            self.reconcile()
            self.advance_nodes_and_scripts()

    @property
    def pods(self) -> dict[str, Pod]:
        return self.scene.pods

    @rule()
    def look(self) -> None:
        self.reconcile()

    def reconcile(self) -> Decision:
        """Reconcile once: round-trip the state through the status, or carry out the decision."""
        before, decision = self.scene.state, decide(self.scene.observed)
        acts = (*decision.create, *decision.delete, *decision.kill, *decision.stop, *decision.restart)
        assert decision.state == before or not acts, "first persist, then act"
        assert not (before.result and decision.create), "nothing is made after the end"
        phase = decision.state.result or ("Suspended" if decision.state.suspended else "Running")
        status = decision.state.to_status() | {"phase": phase}
        self.scene.state = PersistedState.from_status(status | {"reason": decision.state.reason})
        if decision.state.attempt > before.attempt:
            assert not any(map(self.has_processes, self.pods.values())), "no process outlives its attempt"
        self.scene.give_orders(decision)
        for pod in decision.kill:
            del self.pods[pod.replica]
        for pod in decision.delete:
            self.take(pod)
        for role, ordinal in decision.create:
            name = f"{role}-{ordinal}"
            assert name not in self.pods, "one pod for each replica"
            self.made += 1
            self.scene.add(
                role, ordinal, uid=f"uid-{self.made}", phase="Pending", ready=False, node=f"n{self.made % 3}"
            )
        return decision

    def take(self, pod: Pod) -> None:
        """Delete a pod as the API server does: a finished pod disappears immediately."""
        if self.pods[pod.replica].phase in ("Succeeded", "Failed"):
            del self.pods[pod.replica]
        elif pod.terminating is None:
            self.scene.change(pod.replica, terminating=self.scene.now + 30, taken=self.scene.now)

    @rule(seconds=st.sampled_from((0.5, 4, 20, 90, 1000)))
    def time_passes(self, seconds: float) -> None:
        self.scene.now += seconds

    def one(self, data: st.DataObject, *phases: str) -> Pod:
        return data.draw(st.sampled_from([p for p in self.pods.values() if p.phase in phases]))

    def any_in(self, *phases: str) -> bool:
        return any(p.phase in phases for p in self.pods.values())

    @precondition(lambda self: self.any_in("Pending"))
    @rule(data=st.data())
    def begins(self, data: st.DataObject) -> None:
        self.begin(self.one(data, "Pending"))

    def begin(self, pod: Pod) -> None:
        self.scene.change(pod.replica, phase="Running", ready=True)
        if self.links:
            self.scene.link(pod.replica)

    def has_processes(self, pod: Pod) -> bool:
        received = self.scene.reports.get(pod.uid)
        return pod.phase == "Running" and (received is None or received.report.exit is None)

    @precondition(lambda self: self.links and self.any_in("Running"))
    @rule(data=st.data(), victim=st.booleans())
    def crashes_and_waits(self, data: st.DataObject, victim: bool) -> None:
        pod = self.one(data, "Running")
        if self.has_processes(pod) and pod.uid in self.scene.reports and pod.terminating is None:
            self.scene.exits(pod.replica, 1, VICTIM if victim else None)

    @precondition(lambda self: self.links and self.any_in("Running"))
    @rule(data=st.data(), all_pods=st.booleans())
    def orders_arrive(self, data: st.DataObject, all_pods: bool) -> None:
        for pod in list(self.pods.values()) if all_pods else [self.one(data, "Running")]:
            self.obey(pod)

    def obey(self, pod: Pod) -> None:
        received = self.scene.reports.get(pod.uid)
        if received is None or pod.order is None or pod.phase != "Running":
            return
        if pod.order.action is OrderAction.STOP and self.has_processes(pod):
            self.scene.exits(pod.replica, 143)
        elif pod.order.action is OrderAction.START and pod.order.attempt > received.report.attempt:
            assert not self.has_processes(pod), "no attempt starts beside the processes of another"
            self.scene.link(pod.replica)

    @precondition(lambda self: self.links and self.any_in("Running"))
    @rule(data=st.data())
    def link_breaks(self, data: st.DataObject) -> None:
        pod = self.one(data, "Running")
        if self.has_processes(pod):
            self.scene.reports.pop(pod.uid, None)

    @precondition(lambda self: self.any_in("Running"))
    @rule(data=st.data(), code=st.sampled_from((0, *CODES)), victim=st.booleans())
    def ends(self, data: st.DataObject, code: int, victim: bool) -> None:
        pod = self.one(data, "Running")
        self.end(pod, code, victim and code != 0)

    def end(self, pod: Pod, code: int, victim: bool = False) -> None:
        details = VICTIM if victim else {}
        now, taken = self.scene.now, pod.terminating is not None
        times = pod_view.ends(now + self.skew, seen=now)
        how = {"end": ContainerExit(code, details=details), "taken_before": taken, "ready": False, **times}
        self.scene.change(pod.replica, phase="Failed" if code else "Succeeded", **how)
        if pod.terminating is not None:
            del self.pods[pod.replica]

    @precondition(lambda self: self.any_in("Running", "Pending"))
    @rule(data=st.data())
    def is_evicted(self, data: st.DataObject) -> None:
        pod, now = self.one(data, "Running", "Pending"), self.scene.now
        why = Trouble("Evicted", "the node was low on memory")
        self.scene.change(
            pod.replica, disruption=why, taken=now, phase="Failed", ready=False, end=ContainerExit(137), finished=now
        )

    @precondition(lambda self: bool(self.pods))
    @rule(data=st.data(), at_once=st.booleans())
    def is_deleted(self, data: st.DataObject, at_once: bool) -> None:
        pod = data.draw(st.sampled_from(list(self.pods.values())))
        if at_once:
            del self.pods[pod.replica]
        else:
            self.take(pod)

    @rule(suspend=st.booleans())
    def is_suspended(self, suspend: bool) -> None:
        policy = self.scene.spec.run_policy.model_copy(update={"suspend": suspend})
        self.scene.spec = self.scene.spec.model_copy(update={"run_policy": policy})

    @precondition(lambda self: self.scene.spec.checkpoint is not None)
    @rule(workers=st.integers(2, 4))
    def is_scaled(self, workers: int) -> None:
        if self.scene.state.result is None:
            new_workers = self.scene.spec.workers.model_copy(update={"replicas": workers})
            self.scene.spec = self.scene.spec.model_copy(update={"workers": new_workers})

    @rule(keeps=st.booleans())
    def training_answers(self, keeps: bool) -> None:
        """Report which workers are replaceable, or nothing, as after an operator restart."""
        processes = range(self.scene.spec.workers.replicas)
        self.scene.replaceable = frozenset(processes) if keeps else None
        self.scene.reported_at = self.scene.now if keeps else None

    @invariant()
    def limits_hold(self) -> None:
        if not hasattr(self, "scene"):
            return
        state, limit = self.scene.state, self.scene.spec.run_policy.backoff_limit
        assert state.restarts <= limit + 3, "at most all that failed in one look"
        assert len(self.pods) <= 4 + len(servers(self.scene.spec)), "never more pods than were ever asked for"
        assert len(str(state.to_status())) < 20_000

    def teardown(self) -> None:
        """Check that the training converges in a bounded number of reconciliations once events stop."""
        if not hasattr(self, "scene"):
            return
        for _ in range(LOOKS):
            decision = self.reconcile()
            self.advance_nodes_and_scripts()
            suspended = self.scene.spec.run_policy.suspend
            if decision.requeue_after is None or (self.scene.state.formed and self.is_whole() and not suspended):
                break
            self.scene.now += max(decision.requeue_after, 0.01)
        else:
            raise AssertionError(f"not settled: {self.scene.state}, {self.pods}, {decision}")
        state = self.scene.state
        assert state.result or suspended or self.is_whole(), (state, self.pods)
        assert all(p.attempt == state.attempt for p in self.pods.values()), "none of an old attempt"
        assert not suspended or state.result or not self.pods

    def advance_nodes_and_scripts(self) -> None:
        """Start and delete pods, end servers after the last worker, and fail workers that lost a server."""
        for pod in list(self.pods.values()):
            if pod.terminating is not None:
                del self.pods[pod.replica]
            elif pod.phase == "Pending":
                self.begin(pod)
            else:
                self.obey(pod)
        running = [p for p in self.pods.values() if self.has_processes(p)]
        over = any(not p.is_worker and p.phase in ("Succeeded", "Failed") for p in self.pods.values())
        over |= self.scene.state.ended_servers is not None  # Its pod may have been deleted since.
        done = len(self.scene.state.ended) == self.scene.state.workers
        for pod in running:
            if pod.is_worker and over:
                self.end(pod, 1, victim=True)
            elif not pod.is_worker and done:
                self.end(pod, 0)

    def is_whole(self) -> bool:
        """Return True if every replica has a running pod or has finished successfully."""
        state = self.scene.state
        there = {(p.role, p.ordinal) for p in self.pods.values() if self.has_processes(p)}
        done = {(Role.WORKER, n) for n in state.ended}
        return {*pods_of(self.scene.spec)} <= there | done


def servers(spec: TrainingSpec) -> list[tuple[Role, int]]:
    return [replica for replica in pods_of(spec) if replica[0] is not Role.WORKER]


@pytest.mark.scalable
def test_random_histories_converge_to_the_desired_state() -> None:
    run_state_machine_as_test(History, settings=settings(max_examples=HISTORIES, stateful_step_count=40, deadline=None))  # type: ignore[no-untyped-call]
