"""A worker that was put in quarantine: replaced alone where that can be, counted, and told by a condition and an event."""

import json

import pytest
from kubernetes.aio import client

from paceline_operator.decisions.persisted_state import text
from paceline_operator.decisions.status import status
from tests.operator.api import Api, Object, Operator, run, running
from tests.operator.builders import NOW, Scene, a_spec
from tests.support.operator_decide import settle
from tests.support.operator_status import condition

WORDS = (
    "worker-1 was quarantined: its gradients were not finite in 10 steps in a row, while the other workers' were finite"
)
DETAILS: Object = {"kind": "WorkerQuarantined", "message": WORDS, "victim": False}


def quarantined(**spec: object) -> Scene:
    scene = Scene({**a_spec(), **spec}, joined=True).running()
    scene.replaceable, scene.reported_at = frozenset({0, 1}), scene.now + 1
    return scene.fail("worker-1", details=DETAILS)


def settled(scene: Scene) -> Object:
    """Decide until nothing changes; gives the status."""
    return status(scene.observed, settle(scene), None, {}, {})


@pytest.mark.parametrize(
    ("spec", "alone"), [({"checkpoint": {"everySteps": 10, "to": "s3://bucket/x"}}, True), ({}, False)]
)
def test_it_is_replaced_alone_where_a_lost_one_is(spec: Object, alone: bool) -> None:
    scene = quarantined(**spec)
    found = settled(scene)
    (failure,) = scene.state.failures
    assert (failure.scope, failure.reason) == ("worker-1" if alone else "training", "WorkerQuarantined")
    assert (scene.state.restarts, scene.state.restarts_by_reason) == (1, {"worker": {"quarantine": 1}})
    told = condition(found, "Quarantined")
    assert (told["status"], told["reason"]) == ("True", "WorkerQuarantined")
    assert told["message"] == f"{text(NOW + 60)}: {WORDS}"


def test_so_is_one_that_the_others_have_gone_on_without_and_it_is_not_counted() -> None:
    spec = {"checkpoint": {"everySteps": 10, "to": "s3://bucket/x"}}
    scene = Scene({**a_spec(), **spec}, joined=True).running()
    scene.replaceable, scene.reported_at = frozenset({0, 1}), scene.now + 1
    found = settled(scene.fail("worker-1", details={"kind": "PlaceTaken", "message": "x", "victim": True}))
    (failure,) = scene.state.failures
    assert (failure.scope, failure.reason, scene.state.restarts) == ("worker-1", "WorkerLost", 0)
    assert found["phase"] != "Failed"


def test_no_more_than_the_backoff_limit() -> None:
    scene = quarantined(runPolicy={"backoffLimit": 0})
    found = settled(scene)
    assert (found["phase"], found["reason"]) == ("Failed", "WorkerQuarantined")
    assert found["message"].startswith(f"{WORDS}. The limit of 0 restarts")


def test_nobody_was() -> None:
    found = settled(Scene().running().fail("worker-1", details={"kind": "ValueError", "message": "x"}))
    told = condition(found, "Quarantined")
    assert (told["status"], told["reason"]) == ("False", "NobodyQuarantined")


def test_a_pod_in_its_place_is_made_and_one_event_tells_of_it() -> None:
    async def test(api: Api, found: client.ApiClient) -> None:
        operator = Operator(found)
        api.create(strategy="Asynchronous")
        await running(api, operator)
        before = api.pods["digits-worker-1"]["metadata"]["uid"]
        api.end("digits-worker-1", code=1, message=json.dumps(DETAILS))
        await operator.reconcile()
        api.age(10)
        await operator.reconcile()
        assert api.pods["digits-worker-1"]["metadata"]["uid"] != before
        api.start()
        await operator.reconcile()
        api.change("runPolicy.backoffLimit", 9)
        await operator.reconcile()
        told = [message for kind, reason, message in api.events if reason == "WorkerQuarantined"]
        assert len(told) == 1, api.events
        assert WORDS in told[0]
        assert api.status()["attempt"] == 0
        assert condition(api.status(), "Quarantined")["status"] == "True"

    run(test)
