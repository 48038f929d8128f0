"""Small builders for the operator's tables."""

import json
from dataclasses import replace
from typing import Any

from paceline_core.lifecycle.in_place import Exit, Order, OrderAction, Report
from paceline_core.lifecycle.launch import Role, pods_of
from paceline_core.manifest.role_templates import Templates
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions.decision import Decision
from paceline_operator.decisions.in_place import Received, as_reported
from paceline_operator.inputs.observed import DecisionSettings, Observed
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import ContainerExit, Pod
from paceline_operator.objects.pods import PodBuilder, Subject
from paceline_operator.observability.metrics import Metrics

NOW = 1_000_000.0
UID = "0b3e5c1e-0000-4000-8000-000000000000"


def a_spec(workers: int = 2, servers: int = 1, strategy: str = "Synchronous", **more: Any) -> dict[str, Any]:
    container = {"name": "trainer", "image": "example/image:1", "command": ["python", "train.py"]}
    spec: dict[str, Any] = {
        "topology": "ParameterServer",
        "parameterServer": {"replicas": servers, "strategy": strategy},
        "workers": {"replicas": workers, "template": {"spec": {"containers": [container]}}},
    }
    if strategy == "AllReduce":
        spec["topology"] = "AllReduce"
        del spec["parameterServer"]
    return spec | more


def a_subject(raw: dict[str, Any] | None = None) -> Subject:
    raw = raw or a_spec()
    return Subject("digits", "team", UID, TrainingSpec.model_validate(raw), raw)


def built_pod(
    subject: Subject, role: Role, ordinal: int, attempt: int, incarnation: int, resumes: bool = False, **more: bool
) -> dict[str, Any]:
    """One pod, as the operator sends it."""
    return PodBuilder(subject, role, attempt, resumes, **more).pod(ordinal, incarnation)


def value(metrics: Metrics, name: str, **labels: str) -> float | None:
    """The value of one series as it is exported; None when there is none."""
    samples = (s for family in metrics.collect() for s in family.samples)
    return next((s.value for s in samples if s.name == name and s.labels == labels), None)


class Scene:
    """A training state for tests: change pods by replica name, advance time and run decisions."""

    def __init__(self, raw: dict[str, Any] | None = None, **state: Any) -> None:
        self.spec = TrainingSpec.model_validate(raw or a_spec())
        begun = {"workers": self.spec.workers.replicas, **state}
        self.state = PersistedState(start=NOW, attempt_start=NOW, **begun)
        self.now = NOW + 60
        self.pods: dict[str, Pod] = {}
        self.replaceable: frozenset[int] | None = None
        self.reported_at: float | None = None
        self.servers_end = False
        self.done: frozenset[int] = frozenset()
        self.lost: dict[int, int] = {}
        self.joined = False
        self.hung: frozenset[int] = frozenset()
        self.slowest: int | None = None
        self.templates: Templates | None = None
        self.reports: dict[str, Received] = {}  # By UID, of the pods that have a link.

    def running(self) -> "Scene":
        for role, ordinal in pods_of(self.spec):
            self.add(role, ordinal)
        self.state = replace(self.state, formed=True)
        return self

    def add(self, role: Role, ordinal: int, **more: Any) -> None:
        name = f"{role}-{ordinal}"
        given = {"uid": f"uid-{name}-{self.state.attempt}", "attempt": self.state.attempt, "phase": "Running"}
        given |= {"incarnation": self.state.incarnation(name, self.now), "failures": self.state.in_a_row(name)}
        fields = given | {"created": self.now, "ready": True, "scheduled": self.now} | more
        self.pods[name] = Pod(f"digits-{name}", role=role, ordinal=ordinal, **fields)  # type: ignore[arg-type]

    def change(self, name: str, **more: Any) -> "Scene":
        self.pods[name] = replace(self.pods[name], **more)
        return self

    def fail(self, name: str, code: int = 1, details: dict[str, Any] | None = None, **more: Any) -> "Scene":
        end = ContainerExit(code, details=details or {}, **more)
        return self.change(name, phase="Failed", ready=False, end=end, finished=self.now, noticed=self.now)

    def succeed(self, *names: str) -> "Scene":
        for name in names:
            self.change(name, phase="Succeeded", ready=False, end=ContainerExit(0), finished=self.now, noticed=self.now)
        return self

    def link(self, *names: str) -> "Scene":
        """Let the entrypoints of these pods, or of all, report that their processes run."""
        for pod in map(self.pods.__getitem__, names or self.pods):
            self.reports[pod.uid] = Received(Report(attempt=pod.attempt), self.now)
        return self

    def exits(self, name: str, code: int, details: dict[str, Any] | None = None) -> "Scene":
        """Let a pod's entrypoint report that its processes have ended."""
        pod = self.pods[name]
        was_ordered = pod.order is not None and pod.order.action is OrderAction.STOP
        ended = Exit(code=code, message=json.dumps(details) if details else "", was_ordered=was_ordered)
        self.reports[pod.uid] = Received(Report(attempt=pod.attempt, exit=ended), self.now)
        return self

    def give_orders(self, decision: Decision) -> None:
        for pod, grace in decision.stop:
            self.change(
                pod.replica, order=Order(action=OrderAction.STOP, attempt=pod.attempt, time=self.now, grace=grace)
            )
        for pod in decision.restart:
            order = Order(action=OrderAction.START, attempt=self.state.attempt, time=self.now)
            incarnation = self.state.incarnation(pod.replica, self.now)
            self.change(pod.replica, order=order, attempt=order.attempt, incarnation=incarnation, failures=0)

    @property
    def observed(self) -> Observed:
        pods = as_reported(list(self.pods.values()), self.reports)
        return Observed(
            self.spec,
            "team",
            1,
            self.state,
            pods,
            self.now,
            DecisionSettings(),
            replaceable=self.replaceable,
            servers_end=self.servers_end,
            reported_at=self.reported_at,
            done=self.done,
            lost=self.lost,
            joined=self.joined,
            hung=self.hung,
            slowest=self.slowest,
            templates=self.templates,
            linked=frozenset(self.reports),
            was_linked=frozenset(self.reports),
        )
