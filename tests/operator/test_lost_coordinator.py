"""A lost coordinator: its pod alone is made anew, and workers go on."""

import pytest

from paceline_core.launch import Launch, Role
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.observe import Trouble
from tests.operator.builders import NOW, Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import names, settle

EVERYTHING = ["coordinator-0", "worker-0", "worker-1"]
SAID = {"message": "of its own", "victim": False}


def ring(**more: object) -> Scene:
    return Scene(a_spec(strategy="AllReduce", **more), joined=True).running()


@pytest.mark.parametrize(
    ("end", "taken_away"),
    [
        ({"code": 137}, ["coordinator-0"]),
        ({"code": 137, "reason": "OOMKilled"}, ["coordinator-0"]),
        ({"code": 137, "details": SAID | {"kind": "ProcessStopped"}}, ["coordinator-0"]),
        ({"code": 1, "details": SAID | {"kind": "StoreRefused"}}, EVERYTHING),
        ({"code": 1, "details": SAID | {"kind": "WeightsDiffer"}}, []),  # the training has failed
        ({"code": 1, "details": SAID | {"kind": "NotFinite"}}, []),
    ],
)
def test_one_that_ended_by_an_error_of_its_own_was_not_lost(end: dict[str, object], taken_away: list[str]) -> None:
    scene = ring().fail("coordinator-0", **end)  # type: ignore[arg-type]
    decision = settle(scene)
    assert (scene.state.result == "Failed") == (not taken_away)
    assert not taken_away or names(decision) == taken_away


@pytest.mark.parametrize("disruption", [None, Trouble("NodeLost", "its node is gone")])
def test_one_that_is_taken_away_is_made_anew_and_told_of_the_one_before(disruption: Trouble | None) -> None:
    scene = ring()
    scene.change("coordinator-0", terminating=scene.now + 30, taken=scene.now, disruption=disruption)
    assert names(settle(scene)) == []
    del scene.pods["coordinator-0"]
    scene.now += 2
    assert decide(scene.observed).create == ((Role.COORDINATOR, 0),)
    assert scene.observed.coordinator_was_lost
    assert (scene.state.attempt, scene.state.restarts) == (0, 0)


def test_one_whose_pod_has_gone_unseen_is_made_anew() -> None:
    scene = ring()
    del scene.pods["coordinator-0"]
    settle(scene)
    scene.now += 2
    assert decide(scene.observed).create == ((Role.COORDINATOR, 0),)
    assert scene.observed.coordinator_was_lost


def test_without_restarts_the_training_fails() -> None:
    scene = ring(runPolicy={"backoffLimit": 0}).fail("coordinator-0", code=137)
    settle(scene)
    assert scene.state.result == "Failed"


def test_a_worker_that_is_lost_with_it_takes_everything_with_it_once_no_place_is_known() -> None:
    scene = ring(checkpoint={"everySteps": 5, "to": "/checkpoints"}).fail("coordinator-0", code=137)
    assert names(settle(scene)) == ["coordinator-0"]
    del scene.pods["coordinator-0"]
    scene.add(Role.COORDINATOR, 0, uid="uid-another")
    scene.replaceable = frozenset()
    assert names(settle(scene.fail("worker-1", code=137))) == EVERYTHING


def test_one_that_is_lost_after_all_scripts_have_ended_costs_nothing() -> None:
    scene = ring().succeed("worker-0", "worker-1").fail("coordinator-0", code=137)
    settle(scene)
    assert (scene.state.result, scene.state.restarts) == ("Succeeded", 0)


def test_one_to_which_nobody_comes_back_because_all_had_ended_is_not_waited_for_long() -> None:
    scene = ring().succeed("worker-0", "worker-1")
    scene.replaceable = frozenset()  # it has answered, and says that no worker has joined
    settle(scene)
    assert scene.state.result is None
    scene.now += 16
    settle(scene)
    assert scene.state.result == "Succeeded"


@pytest.mark.parametrize("in_place", [True, False])
def test_it_is_told_whether_it_takes_anothers_place(in_place: bool) -> None:
    made = built_pod(a_subject(a_spec(strategy="AllReduce")), Role.COORDINATOR, 0, 0, int(NOW), in_place=in_place)
    variables = {it["name"]: it.get("value", "") for it in made["spec"]["containers"][0]["env"]}
    launch = Launch.from_environment(variables)
    assert launch is not None
    assert launch.in_place == in_place
