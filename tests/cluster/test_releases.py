"""The released chart and trainer keep working with today's operator."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import (
    OWN_ONLY,
    ROOT,
    SETTINGS,
    Trainings,
    checkpoint_volume,
    container_of,
    example,
    helm,
    images,
    install,
    kubectl,
    once,
    operator_pods,
    temporary_namespace,
    wait_for,
)
from tests.support.cluster_checkpoints import NAME, as_ring, saved

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), OWN_ONLY, pytest.mark.usefixtures("released_images")]
RELEASE = "a51ea20"
REGISTRY = f"localhost/paceline-{RELEASE}"
TAG = "released"
# Worker 0 slows the training to a step every two seconds, until the test creates /tmp/finish in its pod.
SCRIPT = """
import pathlib, time, torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
batches = paceline.shard(torch.utils.data.DataLoader(torch.ones(800, 4), batch_size=2))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for batch in batches:
    time.sleep(0 if pathlib.Path("/tmp/finish").exists() or paceline.rank() else 2)
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
"""
STEPS = 200


@pytest.fixture
def released_images(cluster: None, tmp_path: Path) -> None:
    once(tmp_path, RELEASE, lambda: images("release", RELEASE))


@pytest.fixture
def released_chart(cluster: None, tmp_path: Path) -> Iterator[None]:
    """Replace the installation, including its CRD, with the released one."""
    archive = subprocess.check_output(["git", "archive", RELEASE, "charts/paceline"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    helm("uninstall", "paceline")
    try:
        kubectl("delete", "crd", "distributedtrainings.paceline.dev")
        image = {"repository": f"{REGISTRY}/operator", "tag": TAG}
        install(SETTINGS | {"image": image}, chart=tmp_path / "charts/paceline")
        yield
    finally:
        install(SETTINGS)


def released_training() -> dict[str, Any]:
    """Return a training with checkpoints whose servers and workers all run the released image."""
    manifest = example(NAME)
    manifest["spec"]["workers"]["replicas"] = 2
    manifest["spec"]["checkpoint"]["everySteps"] = 2
    container_of(manifest).update(image=f"{REGISTRY}/trainer:{TAG}", command=["python", "-c", SCRIPT])
    return manifest


def pod_uids(trainings: Trainings) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in trainings.pods(NAME)}


def wait_for_a_new_checkpoint(trainings: Trainings) -> None:
    before = saved(trainings)
    wait_for(lambda: saved(trainings) > before, "a new checkpoint")


def replace_a_worker_and_finish(trainings: Trainings) -> None:
    """Check that a deleted worker is replaced alone, and that the training then succeeds."""
    before = pod_uids(trainings)
    assert {pod["spec"]["containers"][0]["image"] for pod in trainings.pods(NAME)} == {f"{REGISTRY}/trainer:{TAG}"}
    trainings.kubectl("delete", "pod", f"{NAME}-worker-1", "--wait=false")
    trainings.kubectl("exec", f"{NAME}-worker-0", "--", "touch", "/tmp/finish")
    status = trainings.wait(NAME)
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 0, 0), status
    assert status["step"] == STEPS
    assert {name for name, uid in pod_uids(trainings).items() if uid != before[name]} == {f"{NAME}-worker-1"}


@pytest.mark.parametrize("ring", [False, pytest.param(True, marks=pytest.mark.sweep)], ids=["servers", "ring"])
def test_released_trainer_runs_under_this_operator(trainings: Trainings, ring: bool) -> None:
    with checkpoint_volume(trainings):
        trainings.apply(as_ring(released_training()) if ring else released_training())
        wait_for_a_new_checkpoint(trainings)
        replace_a_worker_and_finish(trainings)


@pytest.mark.exclusive
def test_training_survives_upgrade_from_the_released_chart(released_chart: None) -> None:
    with temporary_namespace("upgrade") as trainings, checkpoint_volume(trainings):
        trainings.apply(released_training())
        wait_for_a_new_checkpoint(trainings)
        before = pod_uids(trainings)

        install(SETTINGS)

        (operator,) = operator_pods()
        assert operator["spec"]["containers"][0]["image"].startswith("localhost/paceline/operator:")
        wait_for_a_new_checkpoint(trainings)
        assert pod_uids(trainings) == before
        replace_a_worker_and_finish(trainings)
