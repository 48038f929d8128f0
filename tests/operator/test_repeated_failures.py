"""The operator retries faults, but not bugs: restarts without progress, and exit codes that the manifest names."""

from dataclasses import replace

import pytest

from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.observability.news import news
from tests.operator.builders import Scene, a_spec
from tests.support.operator_decide import VICTIM, settle
from tests.support.operator_status import status_of

LIMIT, ATTEMPT_SECONDS = 600, 20
BUG = {"kind": "KeyError", "message": "'label'", "line": "train.py:12", "step": 7}
CHECKPOINT = {"everySteps": 5, "to": "s3://bucket"}


def a_scene(checkpoint=None, **policy) -> Scene:
    more = {"checkpoint": checkpoint} if checkpoint else {}
    return Scene(a_spec(strategy="AllReduce", runPolicy={"backoffLimit": 100, **policy}, **more)).running()


def fail_and_restart(scene: Scene, details: dict | None, code: int = 1) -> None:
    """Let an attempt fail, and start the next after its backoff. The state passes through the status."""
    scene.now += ATTEMPT_SECONDS
    scene.fail("worker-0", code, details)
    settle(scene)
    scene.state = PersistedState.from_status(status_of(scene))
    if scene.state.result is None:
        scene.pods.clear()
        scene.now += settle(scene).requeue_after if scene.state.broken else 0
        settle(scene)
        scene.running()


@pytest.mark.parametrize(("details", "error"), [(BUG, "KeyError at train.py:12"), (None, "exit code 1")])
def test_script_that_always_fails_ends_after_the_stated_time(details, error) -> None:
    scene = a_scene(noProgressSeconds=LIMIT)
    first = scene.now + ATTEMPT_SECONDS
    while scene.state.result is None:
        fail_and_restart(scene, details)
    assert (scene.state.result, scene.state.reason) == ("Failed", "NoProgress")
    assert f"{error} has occurred {scene.state.restarts} times in a row without a newer step" in scene.state.message
    assert LIMIT <= scene.now - first <= LIMIT + ATTEMPT_SECONDS + 1


@pytest.mark.parametrize(
    ("checkpoint", "failure"),
    [
        (CHECKPOINT, lambda attempt: (BUG | {"step": 5 + attempt // 2}, 1)),
        (None, lambda attempt: (BUG | {"step": 50 - attempt}, 1)),
        (None, lambda attempt: (BUG | {"line": f"train.py:{attempt}"}, 1)),
        (None, lambda _: (None, 137)),
    ],
    ids=["progresses", "counts its own steps", "other lines", "killed"],
)
def test_other_failures_keep_their_restarts(checkpoint, failure) -> None:
    scene = a_scene(checkpoint, noProgressSeconds=1)
    for attempt in range(12):
        fail_and_restart(scene, *failure(attempt))
    assert (scene.state.result, scene.state.attempt) == (None, 12)


def test_earlier_step_after_a_resume_is_no_progress() -> None:
    scene = a_scene(CHECKPOINT, noProgressSeconds=1)
    for step in (9, 7, 8):
        fail_and_restart(scene, BUG | {"step": step})
    assert scene.state.reason == "NoProgress"


def test_node_fault_is_retried_on_another_node() -> None:
    scene = a_scene(noProgressSeconds=1)
    for _ in range(2):
        fail_and_restart(scene.change("worker-0", node="bad").change("worker-1", node="good"), BUG)
    assert scene.state.result is None
    assert [node.name for node in scene.state.nodes if node.is_avoided] == ["bad"]


def test_outage_of_half_of_no_progress_seconds_does_not_end_the_training() -> None:
    scene = a_scene(noProgressSeconds=LIMIT)
    back = scene.now + LIMIT / 2
    while scene.now < back:
        fail_and_restart(scene, BUG | {"kind": "FileNotFoundError"})
    assert scene.state.result is None


def test_manifest_without_the_rule_keeps_its_restarts_and_gets_one_warning() -> None:
    scene = a_scene()
    warnings, before = [], status_of(scene)
    for _ in range(15):
        fail_and_restart(scene, BUG)
        after = status_of(scene)
        warnings += [message for _, reason, message in news(before, after) if reason == "RepeatedFailure"]
        before = after
    assert scene.state.result is None
    (warning,) = warnings
    assert "KeyError at train.py:12" in warning
    assert "noProgressSeconds" in warning


def test_named_exit_code_fails_at_once() -> None:
    scene = a_scene(failOnExitCodes=[42, 1]).fail("worker-0", 1, VICTIM).fail("worker-1", 42)
    settle(scene)
    assert (scene.state.result, scene.state.reason, scene.state.attempt) == ("Failed", "FatalExitCode", 0)
    assert scene.state.message.startswith("worker-1 ended with exit code 42. The exit code 42 is in runPolicy.failOn")


def test_named_exit_code_of_a_deleted_pod_is_retried() -> None:
    scene = a_scene(failOnExitCodes=[143]).fail("worker-0", 143)
    scene.pods["worker-0"] = replace(scene.pods["worker-0"], terminating=scene.now + 30, taken=scene.now - 1)
    settle(scene)
    assert (scene.state.result, scene.state.restarts) == (None, 0)
