"""The last release's chart and trainer keep working with today's operator, and an earlier trainer is refused."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import paceline
from paceline_core.lifecycle import oldest_release
from tests.cluster.conftest import (
    CHART,
    OWN_ONLY,
    ROOT,
    SETTINGS,
    STOCK_IMAGE,
    Trainings,
    checkpoint_volume,
    container_of,
    example,
    helm,
    images,
    in_image,
    install,
    kubectl,
    once,
    operator_pods,
    temporary_namespace,
    training,
    wait_for,
)
from tests.releases import RELEASES, version_of
from tests.support.cluster_checkpoints import NAME, saved

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), OWN_ONLY]
TOO_OLD = "115dff21"  # 0.5.0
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
# The script of a job with `launcher: Command`. It trains slowly until the test creates /tmp/finish or /tmp/fail.
COMMAND_SCRIPT = """
import pathlib, time, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(200):
    time.sleep(0 if pathlib.Path("/tmp/finish").exists() else 2)
    if pathlib.Path("/tmp/fail").exists():
        pathlib.Path("/tmp/fail").unlink()
        raise KeyError("a bad batch")
    model(torch.ones(4)).sum().backward()
    optimizer.step()
torch.distributed.destroy_process_group()
"""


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


def command_job(name: str, image: str) -> dict[str, Any]:
    """Return a job with `launcher: Command`, whose only pod runs one rank."""
    manifest = training(name, ["python", "-c", COMMAND_SCRIPT], strategy="AllReduce")
    manifest["spec"]["workers"]["launcher"] = "Command"
    return in_image(manifest, image)


def wait_for_a_new_step(trainings: Trainings, name: str) -> None:
    before = trainings.status(name).get("step", 0)
    wait_for(lambda: trainings.status(name).get("step", 0) > before, f"a new step of {name}")


def fail_once_and_finish(trainings: Trainings, name: str, runtimes: list[str]) -> None:
    """Check that a Command job's error is explained, and that it restarts with these runtime images and succeeds."""
    trainings.kubectl("exec", f"{name}-worker-0", "--", "touch", "/tmp/fail")
    (failure,) = trainings.until(name, attempt=1, phase="Running")["failures"]
    assert "KeyError" in failure["message"]
    trainings.kubectl("exec", f"{name}-worker-0", "--", "touch", "/tmp/finish")
    status = trainings.wait(name)
    assert (status["phase"], status["attempt"], status["step"]) == ("Succeeded", 1, STEPS), status
    for pod in trainings.pods(name):
        containers = [*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]]
        assert [container["image"] for container in containers if "/runtime:" in container["image"]] == runtimes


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
def test_command_jobs_survive_upgrade_from_the_released_chart(released_chart: None) -> None:
    images("stock")
    images("release", NEWEST, DEFAULT_PREFIX, "runtime")
    trainer = f"{DEFAULT_PREFIX}/trainer:{version_of(NEWEST)}"
    with temporary_namespace("command-upgrade") as trainings:
        own = command_job("own", trainer)
        own["spec"]["injectPaceline"] = "Never"
        trainings.apply(own)
        trainings.apply(command_job("copied", STOCK_IMAGE))
        for name in ("own", "copied"):
            wait_for_a_new_step(trainings, name)

        helm("upgrade", "paceline", str(CHART), "--reset-then-reuse-values")

        upgraded = [f"{DEFAULT_PREFIX}/operator:{paceline.__version__}"]
        wait_for(lambda: operator_images() == upgraded, "the new operator to replace the released one")
        for name, runtimes in (("own", []), ("copied", [f"{DEFAULT_PREFIX}/runtime:{version_of(NEWEST)}"])):
            wait_for_a_new_step(trainings, name)
            fail_once_and_finish(trainings, name, runtimes)


@pytest.mark.parametrize("inject", ["Auto", "Never"])
def test_released_command_job_starts_under_this_operator(trainings: Trainings, tmp_path: Path, inject: str) -> None:
    prefix = f"{DEFAULT_PREFIX}-{NEWEST}"
    once(tmp_path, NEWEST, lambda: images("release", NEWEST, prefix, "trainer"))
    manifest = command_job("command", f"{prefix}/trainer:{version_of(NEWEST)}")
    manifest["spec"]["injectPaceline"] = inject
    trainings.apply(manifest)
    wait_for_a_new_step(trainings, "command")
    runtimes = [f"{DEFAULT_PREFIX}/runtime:{paceline.__version__}"] if inject == "Auto" else []
    fail_once_and_finish(trainings, "command", runtimes)


def test_image_before_the_oldest_supported_release_is_refused(trainings: Trainings) -> None:
    prefix = f"{DEFAULT_PREFIX}-{TOO_OLD}"
    images("release", TOO_OLD, prefix, "trainer")
    trainings.apply(in_image(training("old", ["python", "-c", SCRIPT]), f"{prefix}/trainer:{version_of(TOO_OLD)}"))
    status = trainings.wait("old")
    assert (status["reason"], status["restarts"]) == ("UnsupportedImage", 0), status["message"]
    assert oldest_release.OLD_IMAGE in status["message"]


@pytest.mark.exclusive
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
