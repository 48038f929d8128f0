"""A worker that is taken away or killed after its script has come to its end has lost nothing."""

from dataclasses import replace
from typing import Any

import pytest
from kubernetes.aio import client

from paceline_core.launch import Role
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import UNNEEDED_SECONDS
from paceline_operator.decisions.observe import End
from tests.operator.api import Api, Operator, run, running
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import names, settle

SAVES = {"everySteps": 50, "to": "/checkpoints"}
DELETED: dict[str, Any] = {"terminating": 5_000_000_000.0, "taken": 0.0}


def at_its_end(finished: set[int], **spec: Any) -> Scene:
    """All have joined, and these workers have told that they are done."""
    scene = Scene(a_spec(workers=2, strategy="Synchronous", **spec)).running()
    scene.state, scene.done = replace(scene.state, joined=True), frozenset(finished)
    scene.replaceable = frozenset({0, 1} - finished)
    return scene


def deleted(scene: Scene) -> None:
    scene.change("worker-1", **DELETED)
    settle(scene)
    scene.change("worker-1", phase="Succeeded", ready=False, end=End(0), finished=scene.now)


def killed(scene: Scene) -> None:
    scene.fail("worker-1", code=137)


def gone(scene: Scene) -> None:
    del scene.pods["worker-1"]


@pytest.mark.parametrize("spec", [{}, {"checkpoint": SAVES}], ids=["plain", "saves"])
@pytest.mark.parametrize("taken", [deleted, killed, gone])
def test_what_happens_after_its_end_is_no_failure(taken: Any, spec: dict[str, Any]) -> None:
    scene = at_its_end({1}, **spec)
    taken(scene)
    decision = settle(scene)
    assert (decision.create, names(decision)) == ((), [])
    assert (scene.state.attempt, scene.state.restarts, scene.state.broken) == (0, 0, None)
    assert scene.state.ended == {1}
    scene.succeed("worker-0", "ps-0")
    settle(scene)
    assert scene.state.result == "Succeeded"


def test_who_is_done_may_still_tell_its_end() -> None:
    scene = at_its_end({0, 1})
    assert settle(scene).requeue_after is None
    assert (scene.state.ended, scene.state.result) == (frozenset(), None)


def test_all_processes_of_a_pod_are_done_or_none() -> None:
    raw = a_spec(workers=2, strategy="Synchronous", checkpoint=SAVES)
    raw["workers"]["processesPerReplica"] = 2
    for finished, failures in (({2}, 1), ({2, 3}, 0)):
        scene = Scene(raw).running()
        scene.done = frozenset(finished)
        settle(scene.fail("worker-1", code=137))
        assert len(scene.state.failures) == failures


def test_another_that_was_made_in_its_place_before_that_was_told_is_not_waited_for() -> None:
    scene = at_its_end(set(), checkpoint=SAVES)
    scene.change("worker-1", **DELETED)
    settle(scene)
    del scene.pods["worker-1"]
    scene.now += 5
    assert decide(scene.observed).create == ((Role.WORKER, 1),)
    scene.add(Role.WORKER, 1, uid="uid-another")
    scene.succeed("worker-0", "ps-0")
    scene.done = frozenset({0, 1})
    assert settle(scene).requeue_after is not None
    assert scene.state.result is None, "it may be about to end"
    scene.now += UNNEEDED_SECONDS + 1
    settle(scene)
    assert scene.state.result == "Succeeded"


@pytest.mark.parametrize("ended", [True, False])
def test_a_training_of_which_all_is_taken_away_at_its_end_has_come_to_its_end(ended: bool) -> None:
    scene = at_its_end({0, 1} if ended else {0}, checkpoint=SAVES)
    for name in scene.pods:
        scene.change(name, **DELETED)
    settle(scene)
    assert scene.state.broken is not None
    for name in scene.pods:
        scene.change(name, phase="Succeeded", ready=False, end=End(0), finished=scene.now)
    settle(scene)
    assert (scene.state.result == "Succeeded") == ended


def test_who_ends_itself_as_failed_after_that_has_failed() -> None:
    scene = at_its_end({1}).fail("worker-1", code=3)
    settle(scene)
    assert [f.reason for f in scene.state.failures] == ["ExitCode"]


def test_who_fails_because_the_others_have_ended_without_it_has_not() -> None:
    scene = at_its_end({1}).fail("worker-1", details={"kind": "PeerLost", "message": "gone", "victim": True})
    scene.succeed("worker-0", "ps-0")
    settle(scene)
    assert (scene.state.failures, scene.state.result) == ((), "Succeeded")


def test_one_whose_node_vanished_then_is_not_waited_for_for_ever() -> None:
    scene = at_its_end({0, 1}).succeed("worker-0", "ps-0").change("worker-1", terminating=5_000_000_000.0, taken=0.0)
    assert settle(scene).requeue_after is not None
    assert scene.state.result is None
    scene.now = 5_000_000_000.0 + 61
    settle(scene)
    assert scene.state.result == "Succeeded"
    assert [p.replica for p in decide(scene.observed).kill] == ["worker-1"]


@pytest.mark.parametrize(("done", "phase"), [(True, "Running"), (False, "Failed")])
def test_a_new_operator_asks_the_training_before_it_applies_a_deadline(done: bool, phase: str) -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        api.create(runPolicy={"activeDeadlineSeconds": 500})
        await running(api, Operator(found))
        api.end("digits-worker-0", "digits-worker-1", code=137)
        api.answer["workers"] = [{**it, "done": done} for it in api.answer["workers"]]
        api.age(1000)
        await Operator(found).reconcile()
        assert api.status()["phase"] == phase

    run(test)
