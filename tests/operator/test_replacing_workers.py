"""Which lost worker is replaced alone, where the others wait for it."""

import json
from dataclasses import replace

import pytest

from paceline_core.launch import Role
from paceline_operator.decisions import observe
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.failure_policy import SETTLE_SECONDS
from paceline_operator.decisions.observe import Trouble
from paceline_operator.decisions.persisted_state import BACKOFF_RESET_SECONDS, PersistedState
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import VICTIM, names, settle

SAVES = {"everySteps": 50, "to": "/checkpoints"}


def waiting(replaceable: set[int]) -> Scene:
    """A training whose workers wait for one in a lost one's place."""
    scene = Scene(a_spec(workers=3, strategy="Synchronous", checkpoint=SAVES)).running()
    scene.replaceable = frozenset(replaceable)
    return scene


def test_a_worker_whose_place_is_kept_is_replaced_alone() -> None:
    scene = waiting({0, 1, 2}).fail("worker-1", code=137)
    assert names(settle(scene)) == ["worker-1"]
    del scene.pods["worker-1"]
    scene.now += 2
    assert decide(scene.observed).create == ((Role.WORKER, 1),)
    assert (scene.state.attempt, scene.state.restarts) == (0, 1)


def test_a_worker_whose_place_is_not_kept_takes_everything_with_it() -> None:
    scene = waiting({0, 2}).fail("worker-1", code=137)
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]
    assert scene.state.restarts == 1


def test_what_was_said_before_it_ended_is_asked_again() -> None:
    scene = waiting({0, 2}).fail("worker-1", code=137)
    scene.reported_at = scene.now - 1
    decision = decide(scene.observed)
    assert decision.state == scene.state
    assert (decision.requeue_after, decision.delete) == (1.0, ())
    scene.replaceable, scene.reported_at, scene.now = frozenset({0, 1, 2}), scene.now + 1.5, scene.now + 2
    assert names(settle(scene)) == ["worker-1"]


def test_a_node_whose_clock_is_ahead_is_not_waited_for() -> None:
    scene = waiting({0, 2}).fail("worker-1", code=137)
    scene.reported_at = scene.now - 1
    scene.change("worker-1", **observe.ends(scene.now + 300, seen=scene.now))  # type: ignore[arg-type]
    scene.now += SETTLE_SECONDS
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]


def test_an_answer_that_does_not_come_is_not_waited_for_long() -> None:
    scene = waiting({0, 2}).fail("worker-1", code=137)
    scene.reported_at, scene.now = scene.now - 1, scene.now + 3
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]


def test_who_waited_in_vain_is_not_replaced_one_after_the_other() -> None:
    scene = waiting({0, 1, 2}).fail("worker-0", details=VICTIM)
    scene.now += 10
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]


@pytest.mark.parametrize(("replaceable", "created"), [({0, 1, 2}, 1), ({0, 2}, 0)])
def test_a_pod_that_has_gone_unseen_is_made_anew_where_its_place_is_kept(replaceable: set[int], created: int) -> None:
    scene = waiting(replaceable)
    del scene.pods["worker-1"]
    decision = settle(scene)
    assert len(decision.create) == created
    assert (scene.state.broken is None) == bool(created)


@pytest.mark.parametrize("joined", [True, False])
def test_what_is_not_known_yet_is_tried(joined: bool) -> None:
    """As by an operator that was just started; servers know, and fail where a worker cannot go on."""
    scene = waiting(set()).fail("worker-1", code=137)
    scene.replaceable, scene.state = None, replace(scene.state, joined=joined)
    assert (names(settle(scene)) == ["worker-1"]) == joined


@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_what_fails_all_that_begin_counts_once(strategy: str) -> None:
    """As a volume that comes late: each fails by itself, one after the other."""
    scene = Scene(a_spec(workers=3, strategy=strategy, checkpoint=SAVES)).running()
    scene.replaceable = frozenset({0, 1, 2})
    scene.fail("worker-1", code=1)
    assert len(names(settle(scene))) == 4
    for other in ("worker-0", "worker-2"):
        scene.now += 1
        settle(scene.fail(other, code=1))
    assert scene.state.restarts == 1


def test_without_checkpoints_everything_begins_anew() -> None:
    scene = Scene(a_spec(workers=3, strategy="Synchronous")).running().fail("worker-1", code=137)
    scene.replaceable = frozenset({0, 1, 2})
    assert names(settle(scene)) == ["ps-0", "worker-0", "worker-1", "worker-2"]


def test_a_replacement_that_waits_for_its_time_is_no_second_failure() -> None:
    scene = waiting({0, 1, 2}).fail("worker-1", code=137)
    settle(scene)
    del scene.pods["worker-1"]
    scene.replaceable = frozenset({0, 2})
    settle(scene)
    assert scene.state.broken is None


def test_all_processes_of_a_pod_need_a_place() -> None:
    raw = a_spec(workers=2, strategy="Synchronous", checkpoint=SAVES)
    raw["workers"]["processesPerReplica"] = 2
    for replaceable, alone in (({0, 1, 2}, False), ({0, 1, 2, 3}, True)):
        scene = Scene(raw).running().fail("worker-1", code=137)
        scene.replaceable = frozenset(replaceable)
        assert (names(settle(scene)) == ["worker-1"]) == alone


def test_a_worker_that_the_training_has_lost_is_replaced_though_its_pod_runs() -> None:
    """As when its node has vanished, which Kubernetes says some minutes later."""
    scene = waiting({0, 1, 2}).change("worker-1", incarnation=7)
    scene.lost = {1: 7}
    assert names(settle(scene)) == ["worker-1"]
    (failure,) = scene.state.failures
    assert (failure.reason, failure.counted, scene.state.restarts) == ("WorkerLost", False, 0)
    del scene.pods["worker-1"]
    scene.now += 2
    assert decide(scene.observed).create == ((Role.WORKER, 1),)
    scene.add(Role.WORKER, 1, uid="uid-another", incarnation=70)
    assert names(settle(scene)) == [], "it was another that was lost"


def test_that_of_one_process_suffices() -> None:
    raw = a_spec(workers=2, strategy="Synchronous", checkpoint=SAVES)
    raw["workers"]["processesPerReplica"] = 2
    scene = Scene(raw).running().change("worker-1", incarnation=7)
    scene.replaceable, scene.lost = frozenset(range(4)), {3: 7}
    assert names(settle(scene)) == ["worker-1"]


def many(workers: int) -> Scene:
    return Scene(a_spec(workers=workers, strategy="Asynchronous", runPolicy={"backoffLimit": 10_000})).running()


def test_those_that_are_lost_together_are_recorded_in_one_write_and_replaced_together() -> None:
    """As with a node, or a rack: 300 of 1,000."""
    scene = many(1000)
    lost = [f"worker-{number}" for number in range(100, 400)]
    for name in lost:
        scene.change(name, phase="Failed", ready=False, disruption=Trouble("NodeLost", "its node is gone"))
    decision = decide(scene.observed)
    assert decision.state != scene.state
    scene.state = decision.state
    assert names(decide(scene.observed)) == sorted(lost)
    assert (len(scene.state.failures), scene.state.failures[0].replica) == (10, "worker-100"), "the first is kept"
    for name in lost:
        del scene.pods[name]
    assert {f"worker-{ordinal}" for _, ordinal in decide(scene.observed).create} == set(lost)
    assert [it["scope"] for it in scene.state.to_status()["delays"]] == ["worker-100-399"]


def test_the_state_does_not_grow_with_what_was_lost() -> None:
    scene, most = many(40), 0
    for number in range(400):
        name = f"worker-{number % 40}"
        settle(scene.fail(name, code=137).change(name, uid=f"uid-{number}"))
        del scene.pods[name]
        scene.now += 400
        assert decide(scene.observed).create == ((Role.WORKER, number % 40),), "it had run for long"
        scene.add(Role.WORKER, number % 40, uid=f"uid-again-{number}")
        written = scene.state.to_status()
        assert PersistedState.from_status(written).to_status() == written
        most = max(most, len(json.dumps(written)))
    assert most < 5_000


def test_how_often_a_replica_failed_in_a_row_is_known_from_its_pod() -> None:
    scene = many(2)
    for delay in (0, 1, 2, 4):
        scene.fail("worker-1").fail("worker-0")
        settle(scene)
        assert scene.state.delays["worker-1"].left(scene.now) == pytest.approx(delay, abs=1)
        del scene.pods["worker-1"], scene.pods["worker-0"]
        scene.now += delay + 1
        scene.add(Role.WORKER, 1, uid=f"uid-1-{delay}")
        scene.add(Role.WORKER, 0, uid=f"uid-0-{delay}")
    scene.now += BACKOFF_RESET_SECONDS + 1
    settle(scene.fail("worker-1"))
    assert scene.state.delays["worker-1"].count == 1, "it had run for long"
