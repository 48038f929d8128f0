"""Images that lack Paceline get a copy of it, and those that cannot work fail without a restart."""

import json
from dataclasses import replace

import pytest

from paceline_core.errors import LaunchError
from paceline_core.lifecycle.injection import START, Injection, init_resources
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.reporting import status_fields
from paceline_operator import settings
from paceline_operator.decisions.decide import decide
from paceline_operator.decisions.decision import Decision
from paceline_operator.inputs import pod_view
from paceline_operator.inputs.observed import DecisionSettings
from paceline_operator.inputs.persisted_state import PersistedState
from paceline_operator.inputs.pod_view import Trouble
from paceline_operator.objects import labels
from paceline_operator.objects.pods import PodBuilder
from paceline_operator.observability.news import news
from paceline_operator.status import document
from tests.operator.builders import Scene, a_spec, a_subject
from tests.support.operator_status import SCHEMA, assert_types

RUNTIME = Injection("registry.example.com/runtime:1", pull_secrets=("registry",))
# As Python, runc, crun and pydantic have worded them.
NO_MODULE = "/usr/bin/python: Error while finding module specification for 'paceline.entrypoint' (ModuleNotFoundError: No module named 'paceline')\n"
NO_PYTHON = 'failed to create containerd task: OCI runtime create failed: unable to start container process: exec: "python": executable file not found in $PATH: unknown'
CRUN_NO_PYTHON = "container create failed: executable file `python` not found in $PATH: No such file or directory"
LOADER_WARNING = "ERROR: ld.so: object '/lib/libnccl.so' from LD_PRELOAD cannot be preloaded: ignored.\n"
UNKNOWN_FIELD = "LaunchError: the PACELINE_* variables are invalid: 1 validation error for TrainingSpec\nrunPolicy.keepProgress\n  Extra inputs are not permitted [type=extra_forbidden, input_value=False, input_type=bool]"
TOO_OLD = "LaunchError: the Paceline in the image is too old for spec.runPolicy.keepProgress; set `spec.injectPaceline: Always`"


def decided(scene: Scene, runtime: Injection | None = RUNTIME) -> tuple[Decision, dict]:
    """Decide, keep the new state as the status stores it, and return the decision and that status."""
    observed = replace(scene.observed, settings=DecisionSettings(runtime=runtime))
    decision = decide(observed)
    written = document.status(replace(observed, state=decision.state), decision, None, {}, {})
    assert_types(written, SCHEMA, "status")
    scene.state = PersistedState.from_status(written)
    return decision, written


def injected(injection: Injection = RUNTIME) -> Scene:
    scene = Scene(injection=injection).running()
    for name in scene.pods:
        scene.change(name, injection=labels.of_injection(injection))
    return scene


@pytest.mark.parametrize(
    ("failure", "python"),
    [
        ({"message": NO_MODULE}, "python"),
        (
            {"message": NO_MODULE.replace("entrypoint", "launcher.submitted_code"), "container": "paceline-code"},
            "python",
        ),
        ({"message": LOADER_WARNING + NO_MODULE}, "python"),
        ({"message": "Unknown option: -P\nusage: python [option] ...", "code": 2}, "python"),
        ({"message": NO_PYTHON, "reason": "StartError", "code": 128}, "python3"),
    ],
)
def test_all_pods_are_recreated_with_a_copy_in_the_same_attempt(failure: dict, python: str) -> None:
    scene = Scene(a_spec(runPolicy={"backoffLimit": 0})).running().change("worker-1", phase="Pending")
    _, written = decided(scene.fail("worker-0", **failure))
    assert scene.state.injection == replace(RUNTIME, python=python)
    ((kind, reason, message),) = news({}, written)
    assert (kind, reason, written["phase"]) == ("Normal", "PacelineInjected", "Pending")
    assert RUNTIME.image in message

    assert {pod.replica for pod in decided(scene)[0].delete} == set(scene.pods)
    scene.pods.clear()
    assert len(decided(scene)[0].create) == 3
    assert (scene.state.attempt, scene.state.restarts, scene.state.failures, scene.state.lost_pods) == (0, 0, (), 0)


def test_missing_python_is_also_recognized_in_a_waiting_container() -> None:
    scene = Scene().running().change("ps-0", phase="Pending", trouble=Trouble("CreateContainerError", CRUN_NO_PYTHON))
    assert decided(scene)[0].state.injection.python == "python3"


@pytest.mark.parametrize(
    "failure",
    [
        {"message": "Traceback (most recent call last):\nModuleNotFoundError: No module named 'paceline'"},
        {"message": NO_MODULE.replace("entrypoint", "examples.digits")},
        {"message": NO_PYTHON, "reason": "StartError", "container": "download"},
        {"message": "exec /fetch: exec format error\n", "container": "download"},
        {"message": "cannot run ./train: Exec format error\n"},
    ],
)
def test_failure_of_the_users_own_program_is_an_ordinary_one(failure: dict) -> None:
    state = decided(Scene().running().fail("worker-0", **failure))[0].state
    assert (state.injection, state.result, state.restarts) == (None, None, 1)


ROOT = Trouble("CreateContainerConfigError", "container has runAsNonRoot and image will run as root")
PYTHON3 = replace(RUNTIME, python="python3")
REFUSALS = {
    "no python": (lambda: injected(PYTHON3).fail("ps-0", 128, message=NO_PYTHON.replace("python", "python3")), "ps-0: its image has no `python` or `python3` on its PATH; use"),
    "refused by the copy": (lambda: injected().fail("ps-0", message=LOADER_WARNING + "paceline: cannot run in this image: it uses musl; use Debian\n"), "ps-0: Paceline cannot run in its image: it uses musl; use Debian"),
    "architecture": (lambda: Scene().running().fail("ps-0", 255, message="exec /usr/bin/python: exec format error\n"), "its image is for another architecture than its node; build"),
    "runtime's architecture": (lambda: injected().fail("ps-0", 255, message="exec /usr/bin/cp: exec format error\n", container="paceline-runtime"), "Paceline's runtime image is for another architecture"),
    "root": (lambda: Scene().running().change("ps-0", phase="Pending", trouble=ROOT), "add `securityContext: {runAsUser: 1000}`"),
    "never": (lambda: Scene(a_spec(injectPaceline="Never")).running().fail("ps-0", message=NO_MODULE), "does not have Paceline; remove `injectPaceline: Never`"),
    "release 0.3.0": (lambda: Scene().running().fail("ps-0", message=UNKNOWN_FIELD), "is older than 0.6.0; rebuild the image"),
    "release 0.5.0 after a restart": (lambda: Scene(joined=True).running().fail("ps-0", message=TOO_OLD), "is older than 0.6.0; rebuild the image"),
}  # fmt: skip


@pytest.mark.parametrize("name", REFUSALS)
def test_unsupported_image_fails_at_once(name: str) -> None:
    scene, expected = REFUSALS[name]
    state = decided(scene())[0].state
    assert (state.result, state.reason, state.restarts) == ("Failed", "UnsupportedImage", 0)
    assert expected in state.message


def test_trainer_names_a_field_of_a_later_release_and_the_operator_repeats_it() -> None:
    (container,) = PodBuilder(a_subject(), Role.SERVER, 0).pod(0)["spec"]["containers"]
    variables = {each["name"]: each.get("value", "") for each in container["env"]}
    assert (
        json.loads(variables["PACELINE_SPEC"])["runPolicy"]["keepProgress"] is False
    )  # Releases up to 0.5.0 reject it.
    variables["PACELINE_SPEC"] = json.dumps(json.loads(variables["PACELINE_SPEC"]) | {"gradients": {"later": 1}})
    with pytest.raises(LaunchError, match=r"too old for spec\.gradients\.later; set") as raised:
        ProcessSettings.from_environment(variables)
    state = decided(Scene().running().fail("ps-0", message=f"Traceback\nLaunchError: {raised.value}\n"))[0].state
    assert (state.reason, state.message) == ("UnsupportedImage", f"ps-0: {raised.value}")


def test_training_waits_for_the_runtime_image_and_takes_a_corrected_one() -> None:
    trouble = Trouble("ImagePullBackOff", "Back-off pulling image", "paceline-runtime")
    scene = injected().change("ps-0", phase="Pending", trouble=trouble)
    _, written = decided(scene)
    assert (written["phase"], written["reason"]) == ("Pending", "ImagePullBackOff")
    assert f"runtime image {RUNTIME.image} cannot be pulled" in written["message"]

    corrected = replace(RUNTIME, image="registry.example.com/runtime:2")
    decided(scene, corrected)
    assert scene.state.injection == corrected
    assert len(decided(scene, corrected)[0].delete) == 3


@pytest.mark.parametrize("scene", [Scene().running(), injected()], ids=["built in", "injected"])
def test_upgraded_operator_leaves_running_pods_alone(scene: Scene) -> None:
    before = scene.state
    assert decided(scene, replace(RUNTIME, image="newer"))[0] == Decision(before)


def test_inject_always_is_recorded_before_any_pod_exists_even_while_suspended() -> None:
    scene = Scene(a_spec(injectPaceline="Always", runPolicy={"suspend": True}), suspended=True)
    _, written = decided(scene)
    assert (written["phase"], status_fields.read(Injection, written["injection"])) == ("Suspended", RUNTIME)
    assert "PACELINE_OPERATOR_RUNTIME_IMAGE" in decided(Scene(a_spec(injectPaceline="Always")), None)[0].state.message


@pytest.mark.parametrize("role", [Role.WORKER, Role.SERVER])
def test_injected_pod_runs_the_copy_and_keeps_the_field_from_the_trainer(role: Role) -> None:
    raw = a_spec(injectPaceline="Always")
    workers = raw["workers"]["template"]["spec"]
    workers["imagePullSecrets"] = [{"name": "own"}]
    workers["containers"][0]["resources"] = {"limits": {"cpu": "2", "nvidia.com/gpu": 1}}
    plain = PodBuilder(a_subject(raw), role, 0).pod(0)
    pod = PodBuilder(a_subject(raw), role, 0, injected=PYTHON3).pod(0)
    (main,) = pod["spec"]["containers"]
    (init,) = pod["spec"]["initContainers"]
    program = ["python", "train.py"] if role is Role.WORKER else ["python3", START, "paceline.server"]
    assert main["command"] == ["python3", START, "paceline.entrypoint", *program]
    changed = [each["name"] for each in main["env"] if each not in plain["spec"]["containers"][0]["env"]]
    assert changed == ["PACELINE_TERMINATION_BYTES"], "the init container takes its share"
    assert "injectPaceline" not in json.dumps(main["env"])
    assert init["resources"] == ({"limits": {"cpu": "1999m"}} if role is Role.WORKER else main["resources"])
    assert pod["spec"]["imagePullSecrets"] == [{"name": "own"}, {"name": "registry"}]
    pod["metadata"] |= {"uid": "1", "creationTimestamp": None}
    assert pod_view.pod(pod).injection == labels.of_injection(PYTHON3)


@pytest.mark.parametrize(
    ("requested", "limit", "expected"),
    [
        ("16", 16, ["15999m", "15999m"]),
        (None, "10000m", ["9999m"]),
        ("1.0", "1000m", ["999m", "999m"]),
        ("1500m", "1500m", ["1500m", "1500m"]),
        ("1", "2", ["1", "2"]),
        ("4", None, ["4"]),
    ],
)
def test_init_container_never_gets_whole_cpus_that_the_kubelet_could_pin(requested, limit, expected) -> None:
    resources = {kind: {"cpu": cpu} for kind, cpu in (("requests", requested), ("limits", limit)) if cpu}
    assert [amounts["cpu"] for amounts in init_resources({"resources": resources}).values()] == expected


def test_runtime_is_read_from_the_charts_variables() -> None:
    names = {"IMAGE": RUNTIME.image, "PULL_POLICY": "IfNotPresent", "PULL_SECRETS": "registry"}
    variables = {f"PACELINE_OPERATOR_RUNTIME_{name}": value for name, value in names.items()}
    assert settings.read(variables).decisions.runtime == RUNTIME
