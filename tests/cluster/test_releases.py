"""The released chart and trainer keep working with today's operator."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paceline
from tests.cluster.conftest import (
    CHART,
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
from tests.releases import RELEASES, version_of
from tests.support.cluster_checkpoints import NAME, as_ring, saved

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), OWN_ONLY]
OLDEST = "a51ea20"  # The first release with checkpoints.
NEWEST = RELEASES[-1]
DEFAULT_PREFIX = "localhost/paceline"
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
def oldest_trainer(cluster: None, tmp_path: Path) -> str:
    """Build the oldest trainer image, and return its name."""
    prefix = f"{DEFAULT_PREFIX}-{OLDEST}"
    once(tmp_path, OLDEST, lambda: images("release", OLDEST, prefix, "trainer"))
    return f"{prefix}/trainer:{version_of(OLDEST)}"


@pytest.fixture
def released_chart(cluster: None, tmp_path: Path) -> Iterator[None]:
    """Replace the installation, including its CRD, with the newest release under its default image names."""
    images("release", NEWEST, DEFAULT_PREFIX, "operator", "trainer")
    archive = subprocess.check_output(["git", "archive", NEWEST, "charts/paceline"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    helm("uninstall", "paceline")
    try:
        kubectl("delete", "crd", "distributedtrainings.paceline.dev")
        install(SETTINGS, chart=tmp_path / "charts/paceline")
        yield
    finally:
        install(SETTINGS)


def released_training(image: str) -> dict[str, Any]:
    """Return a training with checkpoints whose servers and workers all run this image."""
    manifest = example(NAME)
    manifest["spec"]["workers"]["replicas"] = 2
    manifest["spec"]["checkpoint"]["everySteps"] = 2
    container_of(manifest).update(image=image, command=["python", "-c", SCRIPT])
    return manifest


def operator_images() -> list[str]:
    return [pod["spec"]["containers"][0]["image"] for pod in operator_pods()]


def pod_uids(trainings: Trainings) -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in trainings.pods(NAME)}


def wait_for_a_new_checkpoint(trainings: Trainings) -> None:
    before = saved(trainings)
    wait_for(lambda: saved(trainings) > before, "a new checkpoint")


def replace_a_worker_and_finish(trainings: Trainings, image: str) -> None:
    """Check that a deleted worker is replaced alone, and that the training then succeeds."""
    before = pod_uids(trainings)
    assert {pod["spec"]["containers"][0]["image"] for pod in trainings.pods(NAME)} == {image}
    trainings.kubectl("delete", "pod", f"{NAME}-worker-1", "--wait=false")
    trainings.kubectl("exec", f"{NAME}-worker-0", "--", "touch", "/tmp/finish")
    status = trainings.wait(NAME)
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 0, 0), status
    assert status["step"] == STEPS
    assert {name for name, uid in pod_uids(trainings).items() if uid != before[name]} == {f"{NAME}-worker-1"}


@pytest.mark.sweep  # The upgrade test also replaces a released trainer's worker under this operator.
@pytest.mark.parametrize("ring", [False, True], ids=["servers", "ring"])
def test_released_trainer_runs_under_this_operator(trainings: Trainings, oldest_trainer: str, ring: bool) -> None:
    manifest = released_training(oldest_trainer)
    with checkpoint_volume(trainings):
        trainings.apply(as_ring(manifest) if ring else manifest)
        wait_for_a_new_checkpoint(trainings)
        replace_a_worker_and_finish(trainings, oldest_trainer)


@pytest.mark.exclusive
@pytest.mark.scalable  # The sweep builds the release's images from its own Dockerfiles.
def test_training_survives_upgrade_from_the_released_chart(released_chart: None) -> None:
    trainer = f"{DEFAULT_PREFIX}/trainer:{version_of(NEWEST)}"
    with temporary_namespace("upgrade") as trainings, checkpoint_volume(trainings):
        trainings.apply(released_training(trainer))
        wait_for_a_new_checkpoint(trainings)
        before = pod_uids(trainings)
        assert operator_images() == [f"{DEFAULT_PREFIX}/operator:{version_of(NEWEST)}"]

        helm("upgrade", "paceline", str(CHART), "--reset-then-reuse-values")

        upgraded = [f"{DEFAULT_PREFIX}/operator:{paceline.__version__}"]
        wait_for(lambda: operator_images() == upgraded, "the new operator to replace the released one")
        wait_for_a_new_checkpoint(trainings)
        assert pod_uids(trainings) == before
        replace_a_worker_and_finish(trainings, trainer)


@pytest.mark.exclusive
@pytest.mark.sweep
def test_training_survives_a_rollback_to_the_released_chart(released_chart: None) -> None:
    trainer = f"{DEFAULT_PREFIX}/trainer:{version_of(NEWEST)}"
    helm("upgrade", "paceline", str(CHART), "--reset-then-reuse-values")
    upgraded = [f"{DEFAULT_PREFIX}/operator:{paceline.__version__}"]
    wait_for(lambda: operator_images() == upgraded, "the new operator to replace the released one")
    with temporary_namespace("rollback") as trainings, checkpoint_volume(trainings):
        trainings.apply(released_training(trainer))
        wait_for_a_new_checkpoint(trainings)
        before = pod_uids(trainings)

        helm("rollback", "paceline")

        released = [f"{DEFAULT_PREFIX}/operator:{version_of(NEWEST)}"]
        wait_for(lambda: operator_images() == released, "the released operator to return")
        wait_for_a_new_checkpoint(trainings)
        assert pod_uids(trainings) == before
        replace_a_worker_and_finish(trainings, trainer)
        trainings.kubectl("delete", "pod", f"{NAME}-worker-0")  # Nothing of the newer release holds it.
