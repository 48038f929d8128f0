"""Failed saves and doubtful checkpoint volumes show up as a condition and as Warning events."""

from typing import Any

import pytest
from kubernetes.aio import client

from paceline_operator.observability.news import news
from paceline_operator.status import document
from tests.operator.api import Api, Operator, answer, run, running
from tests.operator.builders import NOW, Scene, a_spec
from tests.support.operator_status import condition, status_of
from tests.support.operator_training_answer import progress_of

SAVES = {"everySteps": 50, "to": "/checkpoints"}
FAILING = "CheckpointFailing"
FULL = "ps-1: /checkpoints/digits: No space left on device"
CLAIM = {"persistentVolumeClaim": {"claimName": "checkpoints"}}


def report(step: int | None, failed: int, **more: Any) -> dict[str, Any]:
    return {"step": step, "failed": failed, **more}


def follow(*reports: dict[str, Any] | None) -> tuple[dict[str, Any], list[str]]:
    """Return the last status and the CheckpointFailed events after these reports. None is a missed poll."""
    scene = Scene(a_spec(checkpoint=SAVES)).running()
    before = status_of(scene)
    events = []
    for checkpoint in reports:
        progress = progress_of(answer(10, checkpoint=checkpoint), NOW) if checkpoint else None
        after = status_of(scene, progress, before)
        events += [text for *event, text in news(before, after) if event == ["Warning", "CheckpointFailed"]]
        before = after
    return before, events


def servers_with(volume: dict[str, Any]) -> dict[str, Any]:
    container = {"name": "server", "volumeMounts": [{"name": "work", "mountPath": "/checkpoints"}]}
    return {"replicas": 2, "template": {"spec": {"containers": [container], "volumes": [{"name": "work", **volume}]}}}


@pytest.mark.parametrize(
    ("reports", "failing", "events"),
    [
        pytest.param([report(50, 0)], "False", 0, id="healthy"),
        pytest.param([report(None, 1, error=FULL)], "True", 1, id="first save fails"),
        pytest.param([report(50, 1, error=FULL), None, report(50, 2, error=FULL)], "True", 1, id="keeps failing"),
        pytest.param([report(50, 1, error=FULL), None], "True", 1, id="missed poll"),
        pytest.param([report(50, 1, error=FULL), report(150, 1)], "False", 1, id="recovers"),
        pytest.param([report(50, 0), report(150, 1), report(200, 1)], "False", 1, id="recovers between polls"),
        pytest.param([report(50, 1, error=FULL), report(50, 0)], "False", 1, id="new attempt"),
    ],
)
def test_failed_saves_set_condition_and_emit_one_event(
    reports: list[dict[str, Any] | None], failing: str, events: int
) -> None:
    last_status, posted = follow(*reports)
    assert (condition(last_status, FAILING)["status"], len(posted)) == (failing, events)


@pytest.mark.parametrize("error", ["x\x1b" * 50_000, ["not", "a", "text"]], ids=["long", "list"])
def test_checkpoint_error_from_pod_is_sanitized(error: object) -> None:
    message = condition(follow(report(None, 1, error=error))[0], FAILING)["message"]
    assert message.isprintable()
    assert len(message) < 1000


def test_no_checkpoint_condition_without_checkpoints() -> None:
    assert FAILING not in [each["type"] for each in status_of(Scene().running())["conditions"]]


def test_checkpoint_condition_survives_invalid_spec() -> None:
    before, _ = follow(report(None, 1, error=FULL))
    after = document.refused(1, NOW, before, "InvalidSpec", ["wrong"], "Running")
    assert condition(after, FAILING) == condition(before, FAILING)


def test_failed_save_appears_in_status_and_events() -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create(checkpoint=SAVES, parameterServer=servers_with(CLAIM))
        await running(api, operator)
        api.answer = answer(60, checkpoint=report(None, 1, error=FULL))
        await operator.poll_until_step(60)
        failing = condition(api.status(), FAILING)
        assert (failing["status"], api.status()["phase"]) == ("True", "Running")
        assert FULL in failing["message"]
        warnings = [event for event in api.events if event[0] == "Warning"]
        assert warnings == [("Warning", "CheckpointFailed", failing["message"])]

    run(test)


@pytest.mark.parametrize(
    "volume",
    [{"hostPath": {"path": "/data"}}, {"ephemeral": {"volumeClaimTemplate": {}}}, {"configMap": {"name": "settings"}}],
    ids=lambda volume: next(iter(volume)),
)
def test_unsafe_checkpoint_volume_warns_once_and_runs(volume: dict[str, Any]) -> None:
    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create(checkpoint=SAVES, parameterServer=servers_with(volume))
        await running(api, Operator(api_client))
        assert api.status()["phase"] == "Running"
        (message,) = [text for *event, text in api.events if event == ["Warning", "CheckpointVolumeUnsafe"]]
        assert next(iter(volume)) in message
        assert "ReadWriteMany" in message

    run(test)


def test_status_shows_a_restore_while_it_lasts():
    restoring = report(50, 0, transfer={"operation": "restoring", "message": "1 GB of 9 GB"})
    during = follow(restoring)[0]
    assert during["reason"] == "Restoring"
    assert during["message"] == during["checkpoint"]["transfer"] == "1 GB of 9 GB"
    for later in (None, report(50, 0)):
        assert "transfer" not in follow(restoring, later)[0]["checkpoint"]


def test_short_grace_period_posts_an_event():
    warned = follow(report(50, 0, grace_warning="set it to 70"), None)[0]
    assert ("Warning", "GracePeriodTooShort", "set it to 70") in news(follow()[0], warned)
