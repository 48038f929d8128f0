"""A warning about a training's health is a condition and an event, and stands beside the result."""

from paceline_core.diagnosis.health import HealthWarning
from paceline_core.status import LossNotFinite, Status, Summary, WorkerStatus
from paceline_operator.inputs import training_answer
from paceline_operator.inputs.pod_view import ContainerExit
from paceline_operator.inputs.training_answer import TrainingProgress
from paceline_operator.observability.news import news
from tests.operator.builders import Scene
from tests.support.operator_status import status_of

DRIFT = HealthWarning("ReplicasDiffer", "the weights of workers 0-1 have drifted apart")


def progress_of(**fields) -> TrainingProgress:
    return TrainingProgress.from_status(Status.from_json(Status((WorkerStatus(0),), **fields).to_json()), 0.0)


def unhealthy(status: dict) -> list[tuple[str, str]]:
    return [(each["reason"], each["message"]) for each in status["conditions"] if each["type"] == "Unhealthy"]


def test_unhealthy_condition_follows_the_reports_and_stays_after_they_end() -> None:
    scene = Scene().running()
    healthy = status_of(scene, progress_of())
    warned = status_of(scene, progress_of(health=(HealthWarning("OfALaterRelease", "?"), DRIFT)), healthy)
    assert (unhealthy(healthy), unhealthy(warned)) == ([], [(DRIFT.reason, DRIFT.message)])
    assert list(news(healthy, warned)) == [("Warning", DRIFT.reason, DRIFT.message)]
    assert unhealthy(status_of(scene, None, warned)) == unhealthy(warned)
    assert unhealthy(status_of(scene, progress_of(), warned)) == []


def test_non_finite_loss_and_weights_set_the_unhealthy_condition() -> None:
    progress = progress_of(loss_not_finite=LossNotFinite(worker=1, step=7, value="nan"), weights_not_finite="fc.bias")
    message = "worker-1: loss is nan at step 7; the weights are not finite: fc.bias"
    assert unhealthy(status_of(Scene().running(), progress)) == [("LossNotFinite", message)]


def test_success_has_the_warning_in_its_message() -> None:
    scene = Scene().running().succeed("worker-0", "worker-1", "ps-0")
    scene.change("ps-0", end=ContainerExit(0, details={"summary": Summary(step=9, health=(DRIFT,)).to_json()}))
    status = status_of(scene, training_answer.final_progress(list(scene.pods.values()), 2))
    assert (status["phase"], unhealthy(status)) == ("Succeeded", [(DRIFT.reason, DRIFT.message)])
    assert DRIFT.message in status["message"]


def test_long_start_of_a_command_is_in_the_message() -> None:
    status = status_of(Scene().running(), progress_of(missing=(0,), start="no rank has started"))
    assert (status["phase"], status["reason"]) == ("Running", "WorkersJoining")
    assert status["message"].endswith(": no rank has started")
