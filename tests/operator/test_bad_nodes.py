"""New pods avoid nodes with repeated failures, hangs or a lasting straggler, which the operator can also replace."""

import json
from typing import Any

import pytest
from pydantic import ValidationError

from paceline_core.lifecycle.launch import Role
from paceline_core.spec import TrainingSpec
from paceline_operator.decisions import bad_nodes
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import ContainerExit, Trouble
from paceline_operator.objects.pods import PodBuilder
from paceline_operator.observability.news import news
from tests.operator.builders import Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import VICTIM, names, settle
from tests.support.operator_pods import environment
from tests.support.operator_status import status_of

CHECKPOINT = {"everySteps": 50, "to": "/checkpoints"}
CRASH = {"phase": "Failed", "end": ContainerExit(1)}


def a_training(strategy: str = "Asynchronous", stragglers: Any = None, processes: int = 1, **policy: Any) -> Scene:
    raw = a_spec(3, strategy=strategy, checkpoint=CHECKPOINT, runPolicy={"backoffLimit": 1000, **policy})
    raw["workers"] |= {"replaceStragglers": stragglers, "processesPerReplica": processes}
    scene = Scene(raw, joined=True).running()
    for name in scene.pods:
        scene.change(name, node=f"of-{name}")
    scene.joined = True
    scene.replaceable = frozenset(range(3 * processes))
    return scene


def recreate(scene: Scene, node: str, **more: Any) -> None:
    scene.now += 1000
    scene.add(Role.WORKER, 1, uid=f"uid-{scene.now}", node=node, **more)


def report(scene: Scene, slowest: int | None, after: float = 0) -> list[str]:
    """Let the training report a straggler, and return the pods that are deleted."""
    scene.now += after
    scene.reported_at = scene.now
    scene.slowest = slowest
    return names(settle(scene))


def failed(kind: str) -> dict[str, Any]:
    return {"phase": "Failed", "end": ContainerExit(1, details={"kind": kind, "message": "x"})}


@pytest.mark.parametrize(
    ("change", "needed"),
    [
        (CRASH, 2),
        (failed("GpuMissing"), 2),
        (failed("CommandFailed"), 2),
        (failed("WorkerHung"), 2),
        (failed("WorkerQuarantined"), 1),
        ({"phase": "Failed", "disruption": Trouble("NodeRefused", "no healthy devices")}, 2),
        ({"phase": "Failed", "disruption": Trouble("Preempted", "a higher priority")}, None),
        ({"phase": "Failed", "end": ContainerExit(137, "OOMKilled")}, None),
        ({"phase": "Failed", "end": ContainerExit(1, details=VICTIM), "noticed": 1.0}, None),
    ],
)
def test_node_is_avoided_after_node_related_failures(change: dict[str, Any], needed: int | None) -> None:
    scene = a_training()
    for count in (1, 2, 3):
        recreate(scene, "bad", **change)
        before = status_of(a_training()) | scene.state.to_status()
        assert names(settle(scene)) == ["worker-1"]
        assert bad_nodes.avoided(scene.observed) == (("bad",) if needed and count >= needed else ())
        events = [message for _, reason, message in news(before, status_of(scene)) if reason == "NodeAvoided"]
        assert [message.partition(" (")[0] for message in events] == [
            "new pods avoid node bad, where worker-1 failed"
        ] * (count == needed)


def test_simultaneous_failures_blame_no_node() -> None:
    scene = a_training().fail("worker-0").fail("worker-1")
    settle(scene)
    assert (scene.state.restarts, scene.state.nodes) == (2, ())


def test_hang_counts_once_per_pod_against_its_node() -> None:
    scene = a_training("AllReduce")
    scene.hung = frozenset({1})
    for avoided in ((), ("bad",)):
        recreate(scene, "bad")
        report(scene, None)
        report(scene, None, after=60)
        assert bad_nodes.avoided(scene.observed) == avoided
    settle(scene.fail("coordinator-0", details={"kind": "WorkerHung", "message": "worker-1 hangs"}))
    assert [record.name for record in scene.state.nodes] == ["bad"]


@pytest.mark.parametrize(("cap", "avoided"), [(0, ()), (2, ("n18", "n19"))])
def test_avoided_node_list_is_bounded(cap: int, avoided: tuple[str, ...]) -> None:
    scene = a_training(maxAvoidedNodes=cap)
    for number in (*range(20), *range(12, 20), *range(20, 40)):
        recreate(scene, f"n{number}", **CRASH)
        settle(scene)
    assert bad_nodes.avoided(scene.observed) == avoided
    assert len(scene.state.nodes) == (cap + 8 if cap else 0)
    assert PersistedState.from_status(scene.state.to_status()).nodes == scene.state.nodes


def test_invalid_node_name_in_status_is_dropped() -> None:
    entry = {"name": "Not a name", "strikes": 2, "avoided": True, "uid": "", "message": ""}
    assert PersistedState.from_status({"nodes": [entry]}).nodes == ()


def test_straggler_is_kept_by_default_but_node_avoided() -> None:
    scene = a_training()
    assert report(scene, 1) + report(scene, 1, after=599) == []
    assert bad_nodes.avoided(scene.observed) == ()
    assert report(scene, 1, after=1) == []
    assert bad_nodes.avoided(scene.observed) == ("of-worker-1",)


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous", "AllReduce"])
@pytest.mark.parametrize(("processes", "rank"), [(1, 1), (4, 6)])
def test_persistent_straggler_is_replaced(strategy: str, processes: int, rank: int) -> None:
    scene = a_training(strategy, {"afterSeconds": 60}, processes)
    assert report(scene, rank) + report(scene, rank, after=59) == []
    scene.state = PersistedState.from_status(scene.state.to_status())  # The operator restarts.
    assert report(scene, rank, after=1) == ["worker-1"]
    assert bad_nodes.avoided(scene.observed) == ("of-worker-1",)
    assert (scene.state.restarts, scene.state.restarts_by_reason) == (0, {"worker": {"straggler": 1}})


def test_irreplaceable_straggler_restarts_the_training() -> None:
    scene = a_training("Synchronous", {"afterSeconds": 60})
    scene.replaceable = frozenset()
    report(scene, 1)
    assert report(scene, 1, after=60) == sorted(scene.pods)
    assert scene.state.restarts == 0


@pytest.mark.parametrize("between", [None, 2])
def test_straggler_timer_resets_when_slowest_worker_changes(between: int | None) -> None:
    scene = a_training(stragglers={"afterSeconds": 60})
    assert report(scene, 1) + report(scene, between, after=40) + report(scene, 1, after=40) == []


def test_stale_straggler_report_replaces_no_worker() -> None:
    scene = a_training(stragglers={"afterSeconds": 60})
    report(scene, 1)
    scene.now += 1000
    assert names(settle(scene)) == []


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("worker-1", {"is_on_avoided_node": True}),
        ("worker-2", {"phase": "Pending"}),
        ("worker-2", {"phase": "Succeeded"}),
    ],
)
def test_straggler_is_kept_without_spare_node_or_all_pods(name: str, change: dict[str, Any]) -> None:
    scene = a_training(stragglers={"afterSeconds": 60}).change(name, **change)
    assert report(scene, 1) + report(scene, 1, after=60) == []


def test_straggler_replacements_stop_at_the_limit() -> None:
    scene = a_training(stragglers={"afterSeconds": 60, "limit": 2})
    for number, deleted in enumerate((["worker-1"], ["worker-1"], [])):
        recreate(scene, f"n{number}")
        assert report(scene, 1) + report(scene, 1, after=60) == deleted


def test_replacing_stragglers_needs_checkpoints() -> None:
    raw = a_spec()
    raw["workers"]["replaceStragglers"] = {}
    with pytest.raises(ValidationError, match="needs `checkpoint`"):
        TrainingSpec.model_validate(raw)


def test_avoided_nodes_are_added_to_the_templates_affinity() -> None:
    raw = a_spec()
    own = {"weight": 5, "preference": {"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}}
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    raw["workers"]["template"]["spec"]["affinity"] = {"nodeAffinity": {preferred: [own]}, "podAffinity": {}}
    pod = PodBuilder(a_subject(raw), Role.WORKER, 0, avoided=("a", "b")).pod(0)
    fields = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in "ab"]
    added = {"weight": 100, "preference": {"matchFields": fields}}
    assert pod["spec"]["affinity"] == {"nodeAffinity": {preferred: [own, added]}, "podAffinity": {}}


def test_operator_only_fields_are_not_sent_to_the_trainer() -> None:
    raw = a_spec(checkpoint=CHECKPOINT)
    raw["workers"]["replaceStragglers"] = {"afterSeconds": 60}
    subjects = (a_subject(raw), a_subject(a_spec(checkpoint=CHECKPOINT)))
    sent, plain = (json.loads(environment(built_pod(s, Role.WORKER, 0, 0, 0))["PACELINE_SPEC"]) for s in subjects)
    assert sent == plain
