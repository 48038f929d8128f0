"""The launcher Command needs nothing from its image: it runs on the copy's own Python, and as the image's user."""

from dataclasses import replace

import pytest

from paceline_core.lifecycle.injection import IN_RUNTIME_IMAGE, OWN_PYTHON, START
from paceline_core.lifecycle.launch import Role
from paceline_operator import settings
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.objects import labels
from paceline_operator.objects.pods import PodBuilder
from tests.operator.builders import Scene, a_spec, a_subject
from tests.operator.test_images import NO_MODULE, NO_PYTHON, RUNTIME, decided

OWN = replace(RUNTIME, python=OWN_PYTHON)
OPTIONAL = replace(OWN, is_optional=True)
NOT_PULLED = {"phase": "Pending", "trouble": Trouble("ErrImagePull", "not found")}


def command_spec(**fields):
    raw = a_spec(topology="AllReduce", **fields)
    raw.pop("parameterServer", None)
    raw["workers"]["launcher"] = "Command"
    return raw


def started(injection):
    scene = Scene(command_spec(), injection=injection).running()
    for name in scene.pods if injection else ():
        scene.change(name, injection=labels.of_injection(injection))
    return scene


@pytest.mark.parametrize(
    ("policy", "runtime", "expected"),
    [("Auto", RUNTIME, OPTIONAL), ("Always", RUNTIME, OWN), ("Never", RUNTIME, None), ("Auto", None, None)],
)
def test_new_training_gets_the_copy_from_the_start(policy, runtime, expected):
    scene = Scene(command_spec(injectPaceline=policy))
    scene.state = PersistedState()
    decided(scene, runtime)
    assert (scene.state.injection, scene.state.result) == (expected, None)


def test_training_that_started_without_the_copy_keeps_its_pods():
    decision, _ = decided(started(None))
    assert (decision.state.injection, decision.delete) == (None, ())


@pytest.mark.parametrize(
    "spoil",
    [
        lambda scene: scene.change("coordinator-0", **NOT_PULLED),
        lambda scene: scene.fail("worker-0", 255, message="exec /bin/sh: exec format error", container="paceline-runtime"),
    ],
    ids=["not pushed", "another architecture"],
)  # fmt: skip
def test_pods_try_their_images_paceline_if_the_runtime_image_is_unusable(spoil):
    scene = spoil(started(OPTIONAL))
    _, written = decided(scene)
    assert (scene.state.injection, scene.state.restarts, written["reason"]) == (None, 0, "RuntimeImageUnusable")
    assert {pod.replica for pod in decided(scene)[0].delete} == set(scene.pods)


@pytest.mark.parametrize("message", [NO_MODULE, NO_PYTHON])
def test_image_without_paceline_then_waits_for_the_runtime_image(message):
    assert decided(started(None).fail("worker-0", message=message))[0].state.injection == OWN
    decision, written = decided(started(OWN).change("coordinator-0", **NOT_PULLED))
    assert decision.state.injection == OWN
    assert f"runtime image {RUNTIME.image} cannot be pulled" in written["message"]


def test_workers_own_image_that_cannot_be_pulled_changes_nothing():
    assert decided(started(OPTIONAL).change("worker-0", **NOT_PULLED))[0].state.injection == OPTIONAL


def test_coordinator_runs_the_runtime_image_unless_its_template_names_one():
    pod = PodBuilder(a_subject(command_spec()), Role.COORDINATOR, 0, injected=OWN, allows_root=True).pod(0)["spec"]
    (main,) = pod["containers"]
    assert (main["image"], main["command"][:2]) == (RUNTIME.image, list(IN_RUNTIME_IMAGE))
    assert "initContainers" not in pod
    assert (pod["imagePullSecrets"], pod["securityContext"]["runAsNonRoot"]) == ([{"name": "registry"}], True)

    template = {"spec": {"containers": [{"name": "server", "image": "own"}]}}
    subject = a_subject(command_spec(allReduce={"template": template}))
    (main,) = PodBuilder(subject, Role.COORDINATOR, 0, injected=OWN).pod(0)["spec"]["containers"]
    assert (main["image"], main["command"][:2]) == ("own", [OWN_PYTHON, START])


@pytest.mark.parametrize(
    ("context", "allows_root", "may_be_root"),
    [({}, True, True), ({}, False, False), ({"runAsUser": 1000}, True, False), ({"runAsNonRoot": True}, True, False)],
)
def test_worker_may_be_root_only_if_its_template_names_no_user(context, allows_root, may_be_root):
    raw = command_spec()
    raw["workers"]["template"]["spec"]["securityContext"] = context
    pod = PodBuilder(a_subject(raw), Role.WORKER, 0, allows_root=allows_root).pod(0)["spec"]
    assert pod["securityContext"].get("runAsNonRoot", False) != may_be_root
    assert ("capabilities" in pod["containers"][0]["securityContext"]) != may_be_root


def test_chart_value_restores_the_refusal_of_root():
    assert settings.read({}).decisions.allows_root
    assert not settings.read({"PACELINE_OPERATOR_REFUSE_ROOT_IMAGES": "true"}).decisions.allows_root
