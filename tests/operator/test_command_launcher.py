"""The operator's part of the launcher Command, and its warnings about jobs that need it."""

from dataclasses import replace

import pytest

from paceline_core.failures import launcher_hints
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest import validation
from paceline_core.spec import API_VERSION, KIND
from paceline_operator.observability.news import news
from paceline_operator.status import join_timeout
from tests.operator.builders import Scene, a_spec, a_subject, built_pod
from tests.support.operator_decide import settle
from tests.support.operator_pods import environment
from tests.support.operator_status import status_of
from tests.support.operator_training_answer import progress_of

MASTER = "digits-worker-0.digits.team.svc"


def command_spec(processes="Auto", container=None, **more):
    raw = a_spec(workers=3, strategy="AllReduce", **more)
    raw["workers"] |= {"launcher": "Command", "processesPerReplica": processes}
    raw["workers"]["template"]["spec"]["containers"][0] |= container or {}
    return raw


def report(*pods, **fields):
    """Return the progress of a command with ranks in these pods, or of one without any."""
    workers = [{"worker": rank, "pod": pod, "step": 7, "state": "training"} for rank, pod in enumerate(pods)]
    waiting = {"workers": [{"worker": 0}], "missing": [0]}
    return progress_of(
        {"strategy": "AllReduce", "ranks": len(pods), **({"workers": workers} if pods else waiting)} | fields, 0.0
    )


@pytest.mark.parametrize(
    ("processes", "resources", "world_size", "per_node"),
    [
        ("Auto", {}, "3", "1"),
        ("Auto", {"limits": {"nvidia.com/gpu": 8}}, "3", "8"),
        ("Auto", {"claims": [{"name": "gpus"}]}, "3", "auto"),
        (2, {"limits": {"nvidia.com/gpu": 8}}, "6", "2"),
    ],
)
def test_pod_has_kubeflows_variables_and_one_process(processes, resources, world_size, per_node):
    pod = built_pod(a_subject(command_spec(processes, {"resources": resources})), Role.WORKER, 2, 0, 0)
    variables = {name: value for name, value in environment(pod).items() if not name.startswith("PACELINE_")}
    assert variables == {
        "PYTHONUNBUFFERED": "1",
        **dict.fromkeys(("MASTER_ADDR", "PET_MASTER_ADDR"), MASTER),
        **dict.fromkeys(("MASTER_PORT", "PET_MASTER_PORT"), "23456"),
        **dict.fromkeys(("RANK", "PET_NODE_RANK"), "2"),
        "WORLD_SIZE": world_size,
        "PET_NNODES": "3",
        "PET_NPROC_PER_NODE": per_node,
    }
    assert not {"PACELINE_PROCESSES", "PACELINE_GPUS"} & environment(pod).keys()
    assert [port["name"] for port in pod["spec"]["containers"][0]["ports"]] == ["metrics"]


def test_template_keeps_its_own_port_and_variables():
    own = {"ports": [{"name": "pytorchjob-port", "containerPort": 1234}], "env": [{"name": "RANK", "value": "9"}]}
    variables = environment(built_pod(a_subject(command_spec(container=own)), Role.WORKER, 1, 0, 0))
    assert (variables["MASTER_PORT"], variables["RANK"], variables["PET_NODE_RANK"]) == ("1234", "9", "1")


@pytest.mark.parametrize("details", [{}, {"kind": "OSError", "message": "no space", "victim": False}])
def test_failed_coordinator_is_replaced_without_counting(details):
    scene = Scene(command_spec(runPolicy={"backoffLimit": 0})).running()
    settle(scene.fail("coordinator-0", 1, details))
    assert (scene.state.attempt, scene.state.restarts, scene.state.broken, scene.state.result) == (0, 0, None, None)
    assert [failure.scope for failure in scene.state.failures] == ["coordinator-0"]


@pytest.mark.parametrize("has_failed", [False, True])
def test_exit_codes_decide_whatever_the_coordinator_does(has_failed):
    scene = Scene(command_spec()).running().succeed("worker-0", "worker-1", "worker-2")
    if has_failed:
        scene.fail("coordinator-0", 137)
    settle(scene)
    scene.now += 20
    settle(scene)
    assert scene.state.result == "Succeeded"


def test_failed_command_is_quoted_and_its_victim_is_not():
    scene = Scene(command_spec(runPolicy={"backoffLimit": 0}), joined=True).running()
    scene.fail("worker-0", 1, {"kind": "CommandFailed", "message": "worker-1 lost a peer", "victim": True})
    scene.now += 1
    settle(
        scene.fail(
            "worker-1", 1, {"kind": "CommandFailed", "message": "worker-3 failed with KeyError", "victim": False}
        )
    )
    assert scene.state.reason == "CommandFailed"
    assert scene.state.message.startswith("the command of pod worker-1 ended with exit code 1: worker-3 failed with")


def test_status_counts_ranks_and_a_pod_runs_on_after_its_ranks_end():
    scene = Scene(command_spec()).running()
    progress = report(0, 0, 0, 1, 2)
    status = status_of(scene, progress)
    assert (status["ranks"], status["step"], status["message"]) == (5, 7, "5 ranks are training")
    assert status_of(scene, None, status)["ranks"] == 5
    observed = replace(scene.observed, pod_of_rank=progress.pod_of_rank)
    assert (observed.ranks_of(scene.pods["worker-0"]), observed.ordinal_of(3)) == ([0, 1, 2], 1)
    assert report(0, workers=[{"worker": 0, "pod": 0, "done": True}]).done == frozenset()


def test_unmeasured_command_has_one_warning_and_no_lost_time():
    scene = Scene(command_spec()).running()
    starting = status_of(scene, report())
    warning = {"reason": "NotMeasured", "message": launcher_hints.NO_HOOKS}
    warned = status_of(scene, report(launcher_warning=warning), starting)
    assert list(news(starting, warned)) == [("Warning", "NotMeasured", launcher_hints.NO_HOOKS)]
    assert not {"goodput", "step"} & warned.keys()
    scene.now += 3600
    for progress in (report(launcher_warning=warning), None):
        assert not list(news(warned, status_of(scene, progress, warned)))


@pytest.mark.parametrize(
    ("raw", "missing", "reason"),
    [
        (a_spec(strategy="AllReduce"), [0, 1], "NobodyJoined"),
        (a_spec(), [0, 1], "NobodyJoined"),
        (a_spec(), [1], "WorkersJoining"),  # The worker that has joined counts the time itself.
        (command_spec(), [0, 1], "NotMeasured"),
    ],
)
def test_start_timeout_warns_if_nobody_has_joined(raw, missing, reason):
    scene = Scene(raw).running()
    progress = progress_of(
        {"strategy": "AllReduce", "workers": [{"worker": 0}, {"worker": 1}], "missing": missing}, 0.0
    )
    joining = status_of(scene, progress)
    scene.now += 599
    assert status_of(scene, progress, joining)["reason"] == "WorkersJoining"
    assert join_timeout.seconds_left(scene.observed, progress, joining) == (1 if len(missing) == 2 else None)
    scene.now += 1
    late = status_of(scene, progress, joining)
    assert (late["phase"], late["reason"]) == ("Running", reason)
    assert [event[:2] for event in news(joining, late)] == [("Warning", reason)] * (len(missing) == 2)


@pytest.mark.parametrize(
    ("code", "log", "hint"),
    [
        (2, "run.py: error: argument --node-rank/--node_rank: invalid int value: ''", launcher_hints.MISSING_VARIABLES),
        (1, "Traceback:\nValueError: Invalid CUDA 'device=0,1' requested.", launcher_hints.HIDDEN_GPUS),
    ],
)
def test_failure_under_the_default_launcher_suggests_the_command_launcher(code, log, hint):
    raw = command_spec(container={"resources": {"limits": {"nvidia.com/gpu": 2}}}, runPolicy={"backoffLimit": 0})
    del raw["workers"]["launcher"]
    scene = Scene(raw).running()
    settle(scene.fail("worker-1", code, message=log))
    assert hint in scene.state.message


def test_topology_may_be_left_out_only_for_a_command():
    raw = a_spec(strategy="AllReduce")
    del raw["topology"]
    resource = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "job"}, "spec": raw}
    assert list(map(str, validation.problems(resource))) == ["spec.topology: is required but missing"]
    raw["workers"]["launcher"] = "Command"
    pod = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)
    assert '"topology":"AllReduce"' in environment(pod)["PACELINE_SPEC"]
