"""A full restart keeps the healthy pods, and recreates the others."""

from dataclasses import replace
from typing import Any

import pytest

from paceline_core.lifecycle import in_place as contract
from paceline_core.lifecycle import injection
from paceline_core.lifecycle.in_place import Order, OrderAction, Report
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_operator.decisions.completion import RELEASE_SECONDS
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision
from paceline_operator.decisions.in_place import ORDER_SECONDS, Received
from paceline_operator.inputs.node_records import NodeRecord
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.objects import labels, pods
from paceline_operator.status import document
from tests.operator.builders import UID, Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import VICTIM, names, settle

SAVED = {"everySteps": 10, "to": "s3://bucket/digits"}
NCCL = {"strategy": "AllReduce", "allReduce": {"backend": "NCCL"}}


def linked(workers: int = 3, **more: Any) -> Scene:
    scene = Scene(a_spec(workers, **more), joined=True).running().link()
    scene.replaceable = frozenset()
    return scene


def stops(decision: Decision) -> dict[str, float]:
    return {pod.replica: grace for pod, grace in decision.stop}


def restarts(decision: Decision) -> list[str]:
    return sorted(pod.replica for pod in decision.restart)


def halt_all(scene: Scene) -> Decision:
    """Order the survivors to stop, let them obey, remove the deleted pods, and return the decision after that."""
    decision = settle(scene)
    scene.give_orders(decision)
    for pod, _ in decision.stop:
        scene.exits(pod.replica, 143)
    for pod in decision.delete:
        del scene.pods[pod.replica]
    return settle(scene)


def restart_all(scene: Scene) -> None:
    scene.give_orders(halt_all(scene))
    scene.link()
    settle(scene)


def test_crashed_process_restarts_all_pods_in_place() -> None:
    scene = linked().exits("worker-1", 1, {"kind": "ValueError", "message": "no"})
    decision = settle(scene)
    assert (names(decision), stops(decision)) == ([], {"ps-0": 30, "worker-0": 5, "worker-2": 5})
    assert scene.state.failures[0].message == "worker-1 failed: ValueError: no"
    decision = halt_all(scene)
    assert (decision.create, restarts(decision)) == ((), ["ps-0", "worker-0", "worker-1", "worker-2"])
    scene.give_orders(decision)
    decision = settle(scene)
    shown = document.status(scene.observed, decision, None, {}, {})
    assert (shown["phase"], shown["workers"]["summary"]) == ("Pending", "0/3")
    assert "ps-0 (its processes are restarting)" in shown["message"]
    assert settle(scene.link()) == Decision(scene.state)
    assert (scene.state.attempt, scene.state.in_place_restarts, scene.state.restarts) == (1, 1, 1)


def test_only_the_lost_server_is_created_again() -> None:
    scene = linked(servers=2)
    del scene.pods["ps-1"]
    decision = halt_all(scene)
    assert decision.create == ((Role.SERVER, 1),)
    assert (len(decision.restart), scene.state.restarts) == (4, 0)


def test_next_attempt_waits_until_no_old_process_is_left() -> None:
    scene = linked().exits("worker-1", 1)
    scene.give_orders(settle(scene))
    scene.exits("worker-0", 143).exits("worker-2", 137)
    decision = settle(scene)
    assert (scene.state.attempt, decision.stop, decision.restart, decision.delete) == (0, (), (), ())


def test_each_crash_of_a_kept_pod_counts_once_and_strikes_its_node() -> None:
    scene = linked(runPolicy={"backoffLimit": 5}).change("worker-1", node="bad")
    scene.exits("worker-1", 1).exits("worker-0", 1, VICTIM)
    scene.now += 10
    restart_all(scene)
    assert (scene.state.restarts, [node.strikes for node in scene.state.nodes]) == (1, [1])
    scene.joined = True
    scene.exits("worker-1", 1)
    assert names(settle(scene)) == ["worker-1"], "its node is avoided now"
    assert (scene.state.restarts, [node.strikes for node in scene.state.nodes]) == (2, [2])


@pytest.mark.parametrize(
    "change",
    [
        lambda scene: scene.reports.pop(scene.pods["worker-2"].uid),
        lambda scene: scene.change("worker-2", node="bad"),
        lambda scene: scene.change("worker-2", unreachable=True),
        lambda scene: scene.change("worker-2", phase="Pending"),
        lambda scene: scene.succeed("worker-2"),
    ],
    ids=["no link", "avoided node", "unreachable", "pending", "finished"],
)
def test_unfit_pod_is_recreated_and_the_others_stay(change: Any) -> None:
    scene = linked().exits("worker-1", 1)
    scene.state = replace(scene.state, nodes=(NodeRecord("bad", 2, "", ""),))
    change(scene)
    decision = halt_all(scene)
    assert (decision.create, restarts(decision)) == (((Role.WORKER, 2),), ["ps-0", "worker-0", "worker-1"])


def test_pods_are_recreated_if_a_script_cannot_start_again_in_its_pod() -> None:
    scene = linked().exits("worker-1", 1)
    restart_all(scene)
    scene.exits("worker-2", 1, {"kind": "FileExistsError", "message": "out"})
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]
    assert scene.state.restarts == 1, "one fault counts once"


@pytest.mark.parametrize(
    ("kind", "message", "recreated"),
    [
        ("AcceleratorError", "CUDA error: an illegal memory access was encountered", []),
        ("RuntimeError", "CUDA error: unspecified launch failure", ["worker-1"]),
        ("DistBackendError", "ncclUnhandledCudaError: Call to CUDA function failed.", ["worker-1"]),
        ("OutOfMemoryError", "CUDA out of memory. Tried to allocate 2.00 GiB", []),
    ],
)
def test_device_error_recreates_only_its_pod(kind: str, message: str, recreated: list[str]) -> None:
    scene = linked().exits("worker-1", 1, {"kind": kind, "message": message})
    assert (names(settle(scene)), scene.state.restarts) == (recreated, 1)


def test_worker_that_the_training_lost_contact_with_is_recreated() -> None:
    scene = linked()
    scene.lost = {1: scene.pods["worker-1"].incarnation or 0}
    assert names(settle(scene)) == ["worker-1"]


@pytest.mark.parametrize("why", ["setting", "scaling"])
def test_all_pods_are_recreated(why: str) -> None:
    scene = linked(checkpoint=SAVED, runPolicy={"restartStrategy": "Recreate" if why == "setting" else "InPlace"})
    settle(scene.exits("ps-0", 1))
    if why == "scaling":
        scene.state = replace(scene.state, workers=2)
    decision = halt_all(scene)
    assert (len(decision.create), decision.restart, scene.state.in_place_restarts) == (4, (), 0)


def test_pod_that_does_not_stop_in_time_is_deleted() -> None:
    scene = linked().exits("worker-1", 1)
    scene.give_orders(settle(scene))
    scene.exits("ps-0", 1).exits("worker-0", 143)
    scene.now += 5 + ORDER_SECONDS
    assert names(settle(scene)) == []
    scene.now += 1
    assert names(settle(scene)) == ["worker-2"]


def test_pod_that_is_still_saving_is_kept_for_its_grace_period() -> None:
    scene = linked(2, **NCCL, runPolicy={"keepProgress": True}).exits("worker-1", 137)
    scene.give_orders(settle(scene))
    scene.exits("coordinator-0", 143)
    scene.reports[scene.pods["worker-0"].uid] = Received(Report(attempt=0, is_saving=True), scene.now)
    scene.now += 600
    assert "worker-0" not in names(settle(scene))
    scene.now += ORDER_SECONDS + 1
    assert "worker-0" in names(settle(scene))


FETCHES = {"name": "fetch", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}


@pytest.mark.parametrize(
    ("init", "more", "is_recreated"),
    [
        (FETCHES, {}, True),
        (FETCHES, {"checkpoint": SAVED | {"optional": True}}, True),
        (FETCHES, {"checkpoint": SAVED}, False),
        (FETCHES, {"runPolicy": {"restartStrategy": "InPlace"}}, False),
        (FETCHES | {"restartPolicy": "Always"}, {}, False),
        (FETCHES | {"name": injection.CODE_CONTAINER}, {}, False),
        ({"name": "wait-for-network"}, {}, False),
    ],
)
def test_workers_are_recreated_if_an_init_container_may_fetch_their_checkpoint(init, more, is_recreated):
    spec = a_spec(2, **NCCL, **more)
    pod = spec["workers"]["template"]["spec"]
    pod["initContainers"] = [init]
    pod["containers"][0]["volumeMounts"] = FETCHES["volumeMounts"]
    scene = Scene(spec, joined=True).running().link()
    scene.replaceable = frozenset()
    decision = halt_all(scene.exits("worker-1", 1))
    assert restarts(decision) == ["coordinator-0", *([] if is_recreated else ["worker-0", "worker-1"])]
    assert len(decision.create) == 2 * is_recreated


def test_pod_that_does_not_start_in_time_is_recreated_without_counting() -> None:
    scene = linked().exits("worker-1", 1)
    scene.give_orders(halt_all(scene))
    scene.link("ps-0", "worker-0", "worker-1")
    scene.now += ORDER_SECONDS + 1
    decision = halt_all(scene)
    assert (scene.state.failures[-1].reason, scene.state.restarts) == ("RestartTimedOut", 1)
    assert (decision.create, len(decision.restart)) == (((Role.WORKER, 2),), 3)


@pytest.mark.parametrize(("more", "after"), [({"checkpoint": SAVED}, {"worker-0": 5}), ({}, {})])
def test_survivors_may_save_with_a_pod_that_is_drained(more: dict[str, Any], after: dict[str, float]) -> None:
    scene = linked(2, **NCCL, **more)
    scene.change("worker-1", terminating=scene.now + 30, taken=scene.now)
    decision = settle(scene)
    assert stops(decision) == {"coordinator-0": 30, "worker-0": 30}
    scene.give_orders(decision)
    del scene.pods["worker-1"]
    assert stops(settle(scene)) == after


def test_survivors_may_save_with_a_pod_that_a_taint_evicts() -> None:
    scene = linked(2, **NCCL, checkpoint=SAVED)
    scene.change("worker-1", terminating=scene.now + 30, taken=scene.now, disruption=Trouble("NodeLost", "a taint"))
    assert stops(settle(scene)) == {"coordinator-0": 30, "worker-0": 30}


def test_workers_get_their_whole_grace_to_rescue_a_replicated_shard() -> None:
    scene = linked(1, checkpoint=SAVED, parameterServer={"replicas": 2, "replication": 1}).exits("ps-1", 137)
    assert stops(settle(scene)) == {"ps-0": 30, "worker-0": 30}


def test_processes_that_exit_cleanly_when_ordered_have_not_succeeded() -> None:
    scene = linked(1)
    settle(scene.exits("ps-0", 1))
    scene.give_orders(settle(scene))
    settle(scene.exits("worker-0", 0))
    assert (scene.state.result, scene.state.attempt, scene.state.ended) == (None, 1, frozenset())


def test_worker_that_is_replaced_alone_gets_a_new_pod() -> None:
    decision = settle(linked(strategy="Asynchronous").exits("worker-1", 1))
    assert (names(decision), decision.stop) == (["worker-1"], ())


def test_pod_of_the_last_failure_stays_for_its_logs_unless_it_never_exits() -> None:
    scene = linked(1, runPolicy={"backoffLimit": 0}).exits("worker-0", 1)
    assert names(settle(scene)) == ["ps-0"]
    assert scene.state.message.endswith("See: kubectl logs -n team digits-worker-0")
    scene.now += RELEASE_SECONDS + 1
    assert names(settle(scene)) == ["ps-0", "worker-0"]


def test_new_operator_decides_nothing_before_it_has_asked_the_pods() -> None:
    scene = linked().exits("worker-1", 1)
    settle(scene)
    scene.reports.clear()
    decision = decide(replace(scene.observed, is_linking=True))
    assert decision == Decision(scene.state, requeue_after=1.0)


def variables(pod: dict[str, Any]) -> dict[str, str]:
    return {e["name"]: e["value"] for e in pod["spec"]["containers"][0]["env"] if "value" in e}


@pytest.mark.parametrize("role", [Role.COORDINATOR, Role.WORKER])
def test_restarted_pod_gets_the_environment_of_a_new_one(role: Role) -> None:
    before = a_subject(a_spec(strategy="AllReduce", checkpoint=SAVED))
    after = a_subject(a_spec(strategy="AllReduce", checkpoint=SAVED, runPolicy={"startTimeoutSeconds": 1200}))
    old = built_pod(before, role, 0, attempt=0, incarnation=500, in_place=True)
    builder = pods.PodBuilder(after, role, 1, resumes=True, needs_dry_runs=True)
    order = Order.parse(builder.restart_order(0, 2, 1000.0)["annotations"][labels.ORDER])
    assert order is not None
    assert order.applied_to(variables(old)) == variables(builder.pod(0, 2))
    launch = ProcessSettings.from_environment(order.applied_to(variables(old)))
    assert launch is not None
    assert launch.training_id == pods.training_id(UID, 1)
    assert (launch.uid, launch.attempt) == (UID, 1)


@pytest.mark.parametrize(
    ("policy", "container", "takes_orders"),
    [
        ({}, {}, True),
        ({"restartStrategy": "Recreate"}, {}, False),
        ({}, {"lifecycle": {"postStart": {"exec": {"command": ["mount-data"]}}}}, False),
        ({}, {"lifecycle": {"preStop": {"exec": {"command": ["true"]}}}}, True),
        ({}, {"livenessProbe": {"tcpSocket": {"port": 9090}}}, False),
        ({}, {"ports": [{"containerPort": pods.LINK_PORT}]}, False),
        ({}, {"args": ["--run=$(PACELINE_TRAINING_ID)"]}, False),
        (
            {},
            {"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": f"metadata.labels['{labels.ATTEMPT}']"}}}]},
            False,
        ),
    ],
)
def test_pod_that_a_restart_would_break_takes_no_orders(
    policy: dict[str, Any], container: dict[str, Any], takes_orders: bool
) -> None:
    raw = a_spec(runPolicy=policy)
    raw["workers"]["template"]["spec"]["containers"][0] |= container
    pod = built_pod(a_subject(raw), Role.WORKER, 0, attempt=2, incarnation=0)
    order = Order.parse(pod["metadata"]["annotations"].get(labels.ORDER, ""))
    assert order == (Order(action=OrderAction.START, attempt=2) if takes_orders else None)
    assert (contract.FOLDER in variables(pod)) == takes_orders
