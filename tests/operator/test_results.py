"""Pods get the time to save their results, and the status says what became of them."""

from dataclasses import replace

import pytest

from paceline_core.manifest.results_policy import CONDITION, Outcome
from paceline_operator.inputs.observed import TRANSFER_SECONDS
from paceline_operator.inputs.pod_view import ContainerExit
from paceline_operator.status import document
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import VICTIM, names, settle

STORED = {"to": "s3://bucket"}


def linked(results, **more):
    scene = Scene(a_spec(2, results=results, **more), joined=True).running().link()
    scene.replaceable = frozenset()
    return scene


def reports(scene, name, outcome, details=""):
    received = scene.reports[scene.pods[name].uid]
    scene.reports[scene.pods[name].uid] = replace(
        received, report=received.report.model_copy(update={"results": outcome, "results_details": details})
    )
    return scene


def succeeds(scene, name, outcome):
    return scene.succeed(name).change(name, end=ContainerExit(0, details={"results": outcome} if outcome else {}))


def shown(scene, before=None):
    decision = settle(scene)
    return document.status(scene.observed, decision, None, {}, before or {})


def condition(found):
    return next(((c["status"], c["reason"]) for c in found["conditions"] if c["type"] == CONDITION), None)


def test_condition_shows_an_unstored_file_until_it_is_stored():
    scene = linked(STORED)
    behind = shown(reports(scene, "worker-1", Outcome.BEHIND, "has not stored '{last}.pt'"))
    assert condition(behind) == ("False", "UploadBehind")
    assert "worker-1 has not stored '{last}.pt'" in [each["message"] for each in behind["conditions"]]
    assert condition(shown(reports(scene, "worker-1", ""), behind)) is None


def test_restart_waits_until_all_files_are_stored():
    scene = reports(linked(STORED).exits("worker-0", 1), "worker-0", Outcome.TRANSFERRING)
    scene.give_orders(settle(scene))
    scene.exits("worker-1", 143).exits("ps-0", 143)
    assert settle(scene).restart == ()
    assert len(settle(reports(scene, "worker-0", Outcome.SAVED)).restart) == 3


def test_victim_is_not_blamed_while_the_failed_pod_stores_its_files():
    scene = reports(linked(STORED), "worker-0", Outcome.TRANSFERRING).exits("worker-1", 1, VICTIM)
    scene.now += 600
    settle(scene)
    settle(scene.fail("worker-0", 137, reason="OOMKilled"))
    assert [failure.reason for failure in scene.state.failures] == ["OutOfMemory"]


def test_pod_is_not_deleted_during_an_upload_unless_that_never_ends():
    scene = reports(linked(STORED, strategy="Asynchronous").exits("worker-0", 1), "worker-0", Outcome.TRANSFERRING)
    assert names(settle(scene)) == []
    scene.now += TRANSFER_SECONDS
    assert names(settle(scene)) == ["worker-0"]


@pytest.mark.parametrize("policy", [{}, {"cleanPodPolicy": "All"}, {"ttlSecondsAfterFinished": 0}])
def test_workers_of_a_failed_training_are_stopped_instead_of_deleted(policy):
    scene = linked({}, runPolicy={"backoffLimit": 0, **policy}).exits("worker-1", 1)
    decision = settle(scene)
    assert (names(decision), [pod.replica for pod, _ in decision.stop]) == (["ps-0"], ["worker-0"])
    scene.now += 61
    decision = settle(scene)
    assert decision.remove or "worker-0" in names(decision)


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        (Outcome.SAVED, ("True", "Saved")),
        (Outcome.NOT_FETCHED, ("False", "NotFetched")),
        (Outcome.TOO_LARGE, ("False", "TooLarge")),
        (Outcome.POSSIBLY_INCOMPLETE, ("Unknown", "PossiblyIncomplete")),
        (None, ("Unknown", "NotConfirmed")),
    ],
)
def test_condition_outlives_the_pod_that_reported_it(outcome, expected):
    scene = succeeds(linked({}), "worker-0", outcome)
    before = shown(scene)
    del scene.pods["worker-0"]
    finished = shown(succeeds(succeeds(scene, "worker-1", Outcome.SAVED), "ps-0", Outcome.SAVED), before)
    scene.pods.clear()
    assert (finished["phase"], condition(finished), condition(shown(scene, finished))) == (
        "Succeeded",
        expected,
        expected,
    )


def test_pod_that_vanishes_while_it_holds_its_results_has_lost_them():
    scene = linked({})
    scene.done = frozenset({0})
    del scene.pods["worker-0"]
    assert condition(shown(scene)) == ("False", "NotFetched")


def test_failing_upload_shows_until_it_succeeds():
    scene = reports(linked(STORED), "worker-0", Outcome.RETRYING)
    before = shown(scene)
    assert condition(before) == ("False", "UploadRetrying")
    assert condition(shown(succeeds(scene, "worker-0", Outcome.SAVED), before)) is None
