"""A restart waits for no coordinator, no backoff after progress and no survivor before it creates a replacement."""

from dataclasses import replace

import pytest

from paceline_core.failures.repetition import Repetition
from paceline_core.lifecycle.in_place import Order, OrderAction
from paceline_core.lifecycle.launch import Role
from paceline_operator import apply
from paceline_operator.decisions.decide import decide
from paceline_operator.inputs.node_records import NodeRecord
from paceline_operator.inputs.persisted_state import TRAINING, Delay
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.objects import labels
from tests.operator.builders import Scene, a_spec, a_subject
from tests.operator.test_in_place import restarts, stops
from tests.support.operator_decide import names, settle

STANDBY = {"order": Order(action=OrderAction.STOP, attempt=0), "phase": "Pending", "ready": False, "uid": "standby"}


def command_spec():
    raw = a_spec(2, strategy="AllReduce", runPolicy={"backoffLimit": 20})
    raw["workers"]["launcher"] = "Command"
    return raw


def command():
    return Scene(command_spec(), joined=True).running().link()


def orders(scene, decision):
    patches = apply._orders(a_subject(command_spec()), scene.observed, decision, "key")
    return {pod.replica: Order.parse(patch["annotations"][labels.ORDER]) for pod, patch in patches}


def test_workers_of_a_command_restart_before_their_coordinator_has_stopped():
    scene = command().exits("worker-1", 1)
    decision = settle(scene)
    assert stops(decision) == {"worker-0": 5}
    assert orders(scene, decision)["worker-0"].has_lost_peer
    scene.give_orders(decision)
    decision = settle(scene.exits("worker-0", 143))
    assert (restarts(decision), stops(decision), names(decision)) == (
        ["worker-0", "worker-1"],
        {"coordinator-0": 30},
        [],
    )
    scene.give_orders(decision)
    scene.link("worker-0", "worker-1")
    assert (settle(scene).stop, scene.state.formed) == ((), False)
    decision = settle(scene.exits("coordinator-0", 143))
    assert restarts(decision) == ["coordinator-0"]
    scene.give_orders(decision)
    settle(scene.link())
    assert (scene.state.attempt, scene.state.formed, len(scene.state.failures)) == (1, True, 1)


def test_survivor_of_a_drain_is_not_told_that_its_peer_is_gone():
    scene = command()
    scene.change("worker-1", terminating=scene.now + 30, taken=scene.now)
    assert not orders(scene, settle(scene))["worker-0"].has_lost_peer


def test_replacement_is_created_while_survivors_stop():
    scene = command()
    del scene.pods["worker-1"]
    assert (settle(scene).create, scene.state.attempt) == (((Role.WORKER, 1),), 0)


@pytest.mark.parametrize("phase", ["Pending", "Running", "Failed"])
def test_standby_pod_joins_the_next_attempt_unless_it_has_failed(phase):
    scene = command()
    del scene.pods["worker-1"]
    scene.give_orders(settle(scene))
    scene.add(Role.WORKER, 1, **STANDBY | {"phase": phase})
    decision = settle(scene)
    assert (decision.create, decision.stop, names(decision), scene.state.attempt) == ((), (), [], 0)
    decision = settle(scene.exits("worker-0", 143))
    assert (scene.state.attempt, len(scene.state.failures)) == (1, 1)
    if phase == "Failed":
        assert (restarts(decision), names(decision)) == (["worker-0"], ["worker-1"])
    else:
        order = orders(scene, decision)["worker-1"]
        assert (order.action, order.attempt, order.time) == (OrderAction.START, 1, None), "it is timed as a new pod"


@pytest.mark.parametrize(
    ("step", "stepped_attempt", "repeats", "is_reset"),
    [(0, None, 0, False), (7, None, 0, True), (0, 0, 0, True), (7, 0, 3, False)],
    ids=["no step", "a pod knows a step", "the ledger knows a step", "the same error at the same step"],
)
def test_attempt_with_progress_resets_the_backoff(step, stepped_attempt, repeats, is_reset):
    scene = command()
    scene.state = replace(scene.state, delays={TRAINING: Delay(TRAINING, 5, scene.now - 60)})
    failed = {"kind": "CommandFailed", "message": "no", "step": step}
    assert settle(scene.exits("worker-1", 1, failed))
    if repeats:
        scene.state = replace(scene.state, repetition=Repetition("KeyError", step, scene.now, repeats))
    scene.exits("worker-0", 1, failed)
    decision = decide(replace(scene.observed, stepped_attempt=stepped_attempt))
    expected = (1, 1, 0) if is_reset else (0, 6, 16)
    assert (decision.state.attempt, decision.state.delays[TRAINING].count, decision.requeue_after) == expected


def test_drain_causes_no_backoff_and_does_not_raise_it():
    scene = command()
    scene.state = replace(scene.state, delays={TRAINING: Delay(TRAINING, 5, scene.now - 60)})
    scene.change("worker-1", terminating=scene.now + 30, taken=scene.now, disruption=Trouble("Evicted", "a drain"))
    settle(scene)
    assert (scene.state.delays[TRAINING].count, scene.state.backoff_seconds(scene.now)) == (5, -1)


@pytest.mark.parametrize(
    ("is_only_node", "had_no_room", "is_broken", "is_recreated"),
    [(False, False, False, True), (True, False, False, False), (False, True, False, False), (True, True, True, True)],
)
def test_pod_leaves_an_avoided_node_only_if_it_can_move_or_must(is_only_node, had_no_room, is_broken, is_recreated):
    scene = command().change("worker-0", node="bad", is_on_avoided_node=had_no_room).exits("worker-1", 1)
    scene.state = replace(scene.state, nodes=(NodeRecord("bad", 2, "", "", is_broken=is_broken),))
    settle(scene)
    assert names(decide(replace(scene.observed, is_only_node=is_only_node))) == ["worker-0"] * is_recreated
