"""A stall appears in the status and in one event."""

from dataclasses import replace
from typing import Any

import pytest

from paceline_operator.decisions.failure_message import explained
from paceline_operator.decisions.failure_policy import unrecorded
from paceline_operator.inputs.training_answer import STALL_LENGTH, TrainingProgress
from paceline_operator.observability.news import news
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import settle
from tests.support.operator_status import status_of
from tests.support.operator_training_answer import progress_of
from tests.support.run_builders import a_status

TRAINING = TrainingProgress(step=12, training=True)
MESSAGE = "worker-1 has made no progress for 300 s, while worker-0 waits: worker-1 in read (train.py:8)"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, None),
        ({"stall": None}, None),
        ({"stall": "text"}, None),
        ({"stall": {"message": 7}}, None),
        ({"stall": {"message": MESSAGE}}, MESSAGE),
        ({"stall": {"message": "a\x1b\nb"}}, "ab"),
        ({"stall": {"message": "a" * 100_000}}, "a" * STALL_LENGTH),
    ],
    ids=range(7),
)
def test_stall_report_is_optional_and_sanitized(fields: dict[str, Any], expected: str | None) -> None:
    assert progress_of(a_status() | fields, 0.0).stall == expected


@pytest.mark.parametrize(
    ("hung", "ranks"), [("0-1", {0, 1}), ("", set()), (None, set()), ("0-99999", set()), (1, set())]
)
def test_hung_ranks_are_optional_and_validated(hung: Any, ranks: set[int]) -> None:
    assert progress_of(a_status() | {"stall": {"hung": hung}}, 0.0).hung == ranks


def test_stall_emits_one_event_and_clears() -> None:
    scene = Scene().running()
    training = status_of(scene, TRAINING)
    stalled = status_of(scene, replace(TRAINING, stall=MESSAGE), training)
    assert (stalled["phase"], stalled["reason"], stalled["message"]) == ("Running", "Stalled", MESSAGE)
    assert list(news(training, stalled)) == [("Warning", "Stalled", MESSAGE)]
    for progress in (replace(TRAINING, stall=MESSAGE), None):  # None: the operator has restarted.
        assert not list(news(stalled, status_of(scene, progress, stalled)))
    another = status_of(scene, replace(TRAINING, stall="worker-0"), stalled)
    assert list(news(stalled, another)) == [("Warning", "Stalled", "worker-0")]
    assert [event[:2] for event in news(stalled, status_of(scene, TRAINING, stalled))] == [("Normal", "Training")]


@pytest.mark.parametrize(
    ("strategy", "pod", "code", "scope"),
    [("AllReduce", "coordinator-0", 1, "training"), ("Asynchronous", "worker-1", 137, "worker-1")],
)
def test_stall_timeout_restarts_the_attempt_or_the_worker(strategy: str, pod: str, code: int, scope: str) -> None:
    scene = Scene(a_spec(strategy=strategy), joined=True).running()
    settle(scene.fail(pod, code, {"kind": "WorkerHung", "message": MESSAGE, "victim": False}))
    (failure,) = scene.state.failures
    assert (failure.scope, failure.reason, failure.message) == (scope, "WorkerHung", MESSAGE)
    assert (scene.state.restarts, scene.state.result) == (1, None)


@pytest.mark.parametrize(
    ("end", "message"),
    [
        ({"code": 134}, MESSAGE),
        (
            {"details": {"kind": "KeyError", "message": "7", "line": "train.py:9", "step": 12}},
            f"worker-0 failed: KeyError: 7 (at train.py:9, after step 12). Before that, {MESSAGE}",
        ),
    ],
)
def test_stall_explains_the_failure_of_a_victim(end, message):
    stall = progress_of(a_status() | {"explanation": {"cause": "hang", "message": MESSAGE}}, 0.0).explanation
    observed = replace(Scene(a_spec(), joined=True).running().fail("worker-0", **end).observed, stall=stall)
    (cause,) = unrecorded(observed, observed.current)
    assert explained(observed, cause) == message
