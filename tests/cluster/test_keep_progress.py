"""An unmodified Trainer script on real pods loses no step to a drain, a suspension or a preemption by priority."""

import re
import shutil

import pytest
import torch

from paceline_operator.objects.node_preferences import DO_NOT_EVICT
from tests.cluster.conftest import (
    IMAGE,
    OWN_ONLY,
    advertised_gpus,
    checkpoint_volume,
    container_of,
    kubectl,
    training,
    wait_for,
)
from tests.cluster.test_submit import a_user
from tests.support.cluster_training import evict
from tests.support.cluster_trouble import suspend
from tests.trainer.keep_progress.jobs import SCRIPTS, Job

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(900), OWN_ONLY]
NAME = "kept"
STEPS = 60
SLOT = "example.com/slot"  # Each worker has one of the node's two. With a GPU, it would expect a device.
ONE_SLOT = {"limits": {SLOT: 1}}


def manifest(launcher):
    command = ["torchrun" if launcher == "Command" else "python", "with_trainer.py", f"steps={STEPS}"]
    document = training(NAME, command, workers=2, strategy="AllReduce", keepProgress=True)
    document["spec"]["workers"]["launcher"] = launcher
    document["spec"]["workers"]["template"]["spec"] |= {
        "securityContext": {"fsGroup": 1000},
        "volumes": [{"name": "work", "persistentVolumeClaim": {"claimName": "checkpoints"}}],
    }
    variables = {"PYTHONPATH": "/mnt/venv-packages", "OMP_NUM_THREADS": "1"}
    container_of(document).update(
        workingDir="/work",
        volumeMounts=[{"name": "work", "mountPath": "/work"}],
        env=[{"name": name, "value": value} for name, value in variables.items()],
        resources=ONE_SLOT,
    )
    return document


def preempt(trainings):
    """Run a pod of a higher priority, which needs one of the workers' two slots."""
    kubectl("create", "priorityclass", trainings.namespace, "--value=1000")
    security = {"allowPrivilegeEscalation": False, "runAsNonRoot": True, "capabilities": {"drop": ["ALL"]}}
    container = {"name": "urgent", "image": IMAGE, "command": ["true"], "resources": ONE_SLOT}
    container["securityContext"] = security | {"seccompProfile": {"type": "RuntimeDefault"}}
    spec = {"priorityClassName": trainings.namespace, "restartPolicy": "Never", "containers": [container]}
    try:
        trainings.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "urgent"}, "spec": spec})
    finally:
        kubectl("delete", "priorityclass", trainings.namespace)


def suspend_and_resume(trainings):
    suspend(trainings, NAME, True)
    wait_for(lambda: not trainings.pods(NAME), "the end of its pods")
    suspend(trainings, NAME, False)


@pytest.mark.sweep_except("Command")
@pytest.mark.parametrize("launcher", ["Command", "Paceline"])
def test_announced_stops_cost_no_step_and_change_no_weight(trainings, tmp_path, launcher):
    user = a_user(trainings, tmp_path, "alice", "--clusterrole=edit")
    with advertised_gpus(2, SLOT), checkpoint_volume(trainings) as volume:
        shutil.copytree(SCRIPTS, volume, dirs_exist_ok=True)
        (volume / "slow").touch()
        trainings.apply(manifest(launcher))
        incidents = [lambda each: evict(each, f"{NAME}-worker-1"), suspend_and_resume, preempt]
        for attempt in range(len(incidents) + 1):
            wait_for(
                lambda count=attempt + 1: len(trainings.status(NAME).get("goodput", {}).get("starts", ())) == count,
                f"the steps of attempt {attempt}",
            )
            if incidents:
                incidents.pop(0)(trainings)
        assert {pod["spec"]["terminationGracePeriodSeconds"] for pod in trainings.pods(NAME)} == {600}
        wait_for(
            lambda: all(DO_NOT_EVICT.keys().isdisjoint(pod["metadata"]["annotations"]) for pod in trainings.pods(NAME)),
            "the end of its protection from autoscalers",
        )
        (volume / "slow").unlink()
        control = Job(tmp_path / "control", f"with_trainer steps={STEPS}").run("--stall-timeout=100s")
        status = trainings.wait(NAME)
        made = [line.split()[2] for line in (volume / "steps").read_text().splitlines() if line.startswith("0 ")]
        weights = torch.load(volume / "final.pt")
    assert (status["phase"], status["step"], status["restarts"]) == ("Succeeded", STEPS, 0)
    assert list(map(int, made)) == list(range(1, STEPS + 1))
    torch.testing.assert_close(weights, torch.load(control.folder / "final.pt"), rtol=0, atol=0)
    story = " ".join(user.paceline(f"describe {NAME}").split())
    print(story)
    assert len(re.findall(r"saved at step \d+, and lost no step", story)) == 3, story
