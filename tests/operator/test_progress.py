"""The status, the events and `describe` for a script that resumes by itself, or starts over."""

from dataclasses import replace

import pytest

from paceline.diagnosis.reports.story import story_text
from paceline_core.lifecycle.in_place import Order, OrderAction
from paceline_core.lifecycle.launch import Role
from paceline_core.story import events
from paceline_core.story.story import tell
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs.persisted_state import TRAINING, Delay
from paceline_operator.observability.news import news
from paceline_operator.status import document
from tests.operator.builders import Scene, a_spec
from tests.support.operator_status import status_of
from tests.support.operator_training_answer import progress_of

STARTED_OVER = {"reason": "StartedOver", "message": "the script started over at step 0, and lost 100 steps"}
ON_POD_DISK = {"reason": "SaveOnPodDisk", "message": "the script saves to /workspace/last.pt"}


class Training:
    """A training whose script makes a step a second, of 400."""

    def __init__(self, raw=None):
        self.scene = Scene(raw).running()
        self.status = status_of(self.scene)
        self.events = []

    def train(self, origin, first_step, step, *health, **more):
        seconds = step - first_step - 1
        self.scene.now += 30 + seconds
        progress = {"id": f"a{self.scene.state.attempt}", "origin": origin, "first_step": first_step, "step": step}
        progress |= {"seconds": seconds, "resumed_from": None if origin == "Unknown" else first_step} | more
        workers = [{"worker": 0, "state": "training", "step": step, "total_steps": 400}]
        answer = {"workers": workers, "version": step, "missing": [], "progress": progress, "health": health}
        self._update(progress_of(answer, self.scene.now))

    def restart(self):
        self.scene.state = replace(self.scene.state, attempt=self.scene.state.attempt + 1)
        self.scene.running()
        self._update(None)

    def wait(self, seconds):
        """Let time pass, and write the status for the pods and the state as they are."""
        self.scene.now += seconds
        self.status = document.status(self.scene.observed, Decision(self.scene.state), None, {}, self.status)

    def condition(self):
        found = (each for each in self.status["conditions"] if each["type"] == "ProgressLost")
        return next(((each["status"], each["reason"]) for each in found), None)

    def _update(self, progress):
        before, self.status = self.status, status_of(self.scene, progress, self.status)
        reasons = ("AttemptStarted", STARTED_OVER["reason"], ON_POD_DISK["reason"])
        self.events += [(kind, message) for kind, reason, message in news(before, self.status) if reason in reasons]


@pytest.fixture
def restarted():
    training = Training()
    training.train("New", 0, 100, idle_seconds=5)
    training.restart()
    return training


def test_resume_gets_an_event_a_time_left_and_its_unsaved_work(restarted):
    restarted.train("Resumed", 80, 130, unsaved={"steps": 10, "seconds": 10, "last_save": 120})
    status = restarted.status
    assert restarted.events == [("Normal", "attempt 1 resumed at step 80, with 20 repeated steps")]
    assert (status["step"], status["stepOrigin"], status["progress"]) == (130, "Resumed", "32%")
    assert (status["timeLeft"], restarted.condition()) == ("4.5 min", None)
    assert (status["unsaved"]["steps"], status["unsaved"]["lastSave"]) == (10, 120)


def test_unknown_step_is_labeled_and_causes_no_rework(restarted):
    restarted.train("Unknown", 0, 50)
    assert "so its steps count from its own start" in restarted.status["message"]
    assert (restarted.status["stepOrigin"], restarted.status["goodput"]["repeatedSteps"]) == ("Unknown", 0)
    assert "rework" not in restarted.status["goodput"]["lostSeconds"]


def test_each_loss_is_told_once_and_stays_until_a_later_attempt_resumes(restarted):
    for _ in range(2):
        restarted.train("StartedOver", 0, 50, STARTED_OVER)
        restarted.train("StartedOver", 0, 100)  # A replaced coordinator does not repeat the warning.
        restarted.restart()
        assert restarted.condition() == ("True", "StartedOver")
    assert restarted.events == [("Warning", STARTED_OVER["message"])] * 2
    restarted.train("Resumed", 80, 130)
    assert restarted.condition() is None


def test_save_on_a_pods_disk_is_told_before_anything_is_lost():
    training = Training()
    for step in (20, 40):
        training.train("New", 0, step, ON_POD_DISK)
    assert (training.events, training.condition()) == (
        [("Warning", ON_POD_DISK["message"])],
        ("False", "SaveOnPodDisk"),
    )


def crashed():
    """Return a command whose crash has just been decided on, a quarter of a second after its last step."""
    spec = a_spec(strategy="AllReduce")
    spec["workers"]["launcher"] = "Command"
    training = Training(spec)
    training.train("New", 0, 100)
    training.scene.now += 0.25
    training.scene.fail("worker-1")
    training.scene.state = decide(training.scene.observed).state
    assert training.scene.state.broken
    return training


def test_describe_splits_a_restart_by_its_worker_pods():
    training = crashed()
    scene = training.scene
    scene.state = replace(scene.state, delays={TRAINING: Delay(TRAINING, 2, scene.now + 1.75)})
    training.wait(0)
    scene.add(Role.WORKER, 1, order=Order(action=OrderAction.STOP, attempt=0))  # A standby pod has no process to stop.
    training.wait(0.25)
    scene.fail("worker-0")  # The coordinator stays in the failed attempt throughout.
    training.wait(0.25)
    training.wait(1.25)
    scene.state = scene.state.next_attempt(scene.now, 2)
    scene.add(Role.WORKER, 0)
    training.wait(1)
    scene.add(Role.WORKER, 1)
    training.wait(1.5)
    scene.running()
    lines = [{"location": "train.py:7 in load", "seconds": 21.5}, {"location": "a\x1b.py:1", "seconds": 0.3}]
    training.train("Resumed", 95, 130, slow_lines=lines)

    story = tell("test", events.of_status(training.status), [])
    assert [line.strip() for line in story_text.lines(story, 200, "Running")[-2:]] == [
        "Of that: noticing 0.2 s, stopping 0.5 s, backoff 1.2 s, waiting for a pod 2.5 s, the script's start 30.0 s, "
        "repeated steps 4.0 s.",
        "Slowest lines of the start: train.py:7 in load (21.5 s), a?.py:1 (0.3 s).",
    ]
    (incident,) = story_text.to_json(story)["incidents"]
    assert list(incident["lost_parts"].values()) == [0.25, 0.5, 1.25, 2.5, 30, 4, 0]
    assert (incident["lost_seconds"], incident["slowest_lines"]) == (38.5, lines)


def test_failure_that_an_earlier_operator_has_recorded_gets_no_times():
    training = crashed()
    training.wait(0)
    del training.status["goodput"]["restarts"]
    training.wait(5)
    assert "restarts" not in training.status["goodput"]


def test_describe_groups_identical_incidents_without_a_record(restarted):
    restarted.train("Resumed", 80, 130, idle_seconds=5)
    restarted.restart()
    restarted.train("Resumed", 120, 200)
    failure = {"replica": "worker-1", "reason": "CommandFailed", "counted": True, "scope": "training", "uid": ""}
    failures = [
        failure | {"attempt": number, "time": start["began"], "message": f"KeyError after step {start['lastStep']}"}
        for number, start in enumerate(restarted.status["goodput"]["starts"][:2])
    ]
    story = tell("test", events.of_status(restarted.status | {"failures": failures}), [])
    text = " ".join(" ".join(story_text.lines(story, 200, "Running")).split())
    assert "with 3 attempts and 2 incidents" in text
    assert (text.count("KeyError"), "2 times from" in text, "in all, with 30 repeated steps" in text) == (1, True, True)
    assert "no measured steps" not in text
