"""Trainings with checkpoints on a volume resume after a disruption and end with the same weights."""

import re
import subprocess
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.conftest import (
    OWN_ONLY,
    ROOT,
    Trainings,
    checkpoint_volume,
    container_of,
    example,
    inside,
    kubectl,
    paced,
    wait_for,
)
from tests.support.cluster_checkpoints import (
    NAME,
    a_training,
    as_ring,
    killed,
    out_of_memory,
    saved,
    sha,
    stopped,
    taken_by_a_user,
    undisturbed,
)
from tests.support.cluster_training import evict
from tests.support.cluster_trouble import explained, suspend

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
EPOCHS = 6  # Tests share it, so that each undisturbed reference runs once.


@pytest.fixture
def volume(trainings: Trainings) -> Iterator[None]:
    with checkpoint_volume(trainings):
        yield


KILL_SERVER = """
import os, pathlib, signal, sys
wanted = {b"PACELINE_ROLE=ps", b"PACELINE_ORDINAL=1"}
for process in pathlib.Path("/proc").glob("[0-9]*"):
    try:
        environment = (process / "environ").read_bytes()
        if wanted <= set(environment.split(b"\\0")) and f".{sys.argv[1]}.svc".encode() in environment:
            os.kill(int(process.name), signal.SIGKILL)
    except OSError:
        pass  # it has ended
"""


@OWN_ONLY
def test_killed_server_resumes_from_its_shard_replica(trainings: Trainings, volume: None, tmp_path: Path) -> None:
    plain = a_training(epochs=EPOCHS, steps=100_000, servers=2, resume="Never")
    manifest = deepcopy(plain)
    manifest["spec"]["parameterServer"]["replication"] = 1
    trainings.apply(manifest)
    before = wait_for(lambda: max(0, trainings.status(NAME).get("step", 0) - 3), "the first steps")
    subprocess.run(inside(str(ROOT / ".venv/bin/python"), "-c", KILL_SERVER, trainings.namespace), check=True)
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (1, 1)
    assert before <= status["checkpoint"]["resumedFrom"] < status["totalSteps"] == status["step"]
    assert sha(trainings) == undisturbed(plain, tmp_path)


def unplugged(trainings: Trainings) -> None:
    """Take worker 1's network link down, as if its machine had vanished."""
    number = trainings.kubectl("exec", f"{NAME}-worker-1", "--", "cat", "/sys/class/net/eth0/iflink").strip()
    links = subprocess.run(inside("ip", "-o", "link"), capture_output=True, text=True, check=True).stdout
    (link,) = re.findall(rf"^{number}: (\w+)@", links, re.MULTILINE)
    subprocess.run(inside("ip", "link", "set", link, "down"), check=True)


@pytest.mark.parametrize(
    ("take", "counted", "ring"),
    [
        pytest.param(unplugged, 0, False, marks=[OWN_ONLY, pytest.mark.sweep]),
        pytest.param(unplugged, 0, True, marks=OWN_ONLY),
        pytest.param(taken_by_a_user, 0, False, marks=pytest.mark.sweep),
        pytest.param(killed, 1, False, marks=pytest.mark.sweep),
        pytest.param(stopped, 1, False, marks=pytest.mark.sweep),
        pytest.param(out_of_memory, 1, False, marks=pytest.mark.sweep),
        pytest.param(taken_by_a_user, 0, True, marks=pytest.mark.sweep),
        pytest.param(stopped, 1, True, marks=pytest.mark.sweep),
        pytest.param(out_of_memory, 1, True, marks=pytest.mark.sweep),
    ],
)
def test_lost_worker_is_replaced_and_weights_match(
    trainings: Trainings, volume: None, tmp_path: Path, take: Callable[[Trainings], None], counted: int, ring: bool
) -> None:
    manifest = a_training(epochs=EPOCHS, steps=100_000, resume="Never")
    if ring:
        manifest = as_ring(manifest)
    if take is out_of_memory:
        container_of(manifest)["resources"] = {"limits": {"memory": "1Gi"}}
    trainings.apply(manifest)
    wait_for(lambda: trainings.status(NAME).get("step", 0) > 3, "the first steps")
    before = {p["metadata"]["name"]: p["metadata"]["uid"] for p in trainings.pods(NAME)}
    take(trainings)
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (0, counted), trainings.kubectl("get", "events")
    assert status["step"] == status["totalSteps"]
    if take is out_of_memory:
        assert status["restartsByReason"] == {"worker": {"oom": 1}}
    after = {p["metadata"]["name"]: p["metadata"]["uid"] for p in trainings.pods(NAME, "worker")}
    assert {n for n, uid in after.items() if before[n] != uid} == {f"{NAME}-worker-1"}
    assert sha(trainings) == undisturbed(manifest, tmp_path)


@pytest.mark.parametrize("deleted", [False, True])
def test_lost_coordinator_is_replaced_while_workers_run(
    trainings: Trainings, volume: None, tmp_path: Path, deleted: bool
) -> None:
    manifest, coordinator = as_ring(a_training(epochs=EPOCHS, steps=100_000, resume="Never")), f"{NAME}-coordinator-0"
    trainings.apply(manifest)
    wait_for(lambda: trainings.status(NAME).get("step", 0) > 3, "the first steps")
    before = {p["metadata"]["name"]: p["metadata"]["uid"] for p in trainings.pods(NAME)}
    if deleted:
        trainings.kubectl("delete", "pod", coordinator, "--wait=false")
    else:
        killed(trainings, "coordinator-0")
    another = wait_for(
        lambda: {p["metadata"]["uid"] for p in trainings.pods(NAME, "coordinator")} - set(before.values()),
        "another coordinator",
    )
    assert len(another) == 1
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (0, 0 if deleted else 1)
    assert status["step"] == status["totalSteps"]
    assert {p["metadata"]["uid"] for p in trainings.pods(NAME, "worker")} <= set(before.values())
    assert sha(trainings) == undisturbed(manifest, tmp_path)


def phases(trainings: Trainings, role: str) -> set[str]:
    return {p["status"].get("phase") for p in trainings.pods(NAME, role)}


LINGERS = """
import atexit, os, time
if os.environ["PACELINE_ORDINAL"] == "1":
    atexit.register(time.sleep, 600)  # after Paceline has reported the end
"""


@pytest.mark.parametrize("take", [taken_by_a_user, killed])
def test_worker_lost_after_finishing_causes_no_restart(
    trainings: Trainings, volume: None, take: Callable[[Trainings], None]
) -> None:
    manifest = a_training(epochs=2, steps=100_000, resume="Never")
    container = container_of(manifest)
    container["command"][2] = LINGERS + paced(0)
    trainings.apply(manifest)
    wait_for(lambda: phases(trainings, "ps") == {"Succeeded"}, "the servers to end")
    assert trainings.status(NAME)["phase"] == "Running"
    take(trainings)
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (0, 0)


# Each update adds 1 to the weight. The training is too slow to finish before it is scaled down to one worker.
COUNTS_UPDATES = """
import time, torch, paceline
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
for _, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.ones(4000, 1))), 400):
    optimizer.zero_grad()
    (-model(x).sum()).backward()
    optimizer.step()
    time.sleep(paceline.world_size() - 1)
print("the weight is", model.weight.item())
"""


def drained(trainings: Trainings) -> None:
    """Evict all pods like `kubectl drain`, but without the cordon, because there is only one node."""
    for pod in trainings.pods(NAME):
        evict(trainings, pod["metadata"]["name"])


def test_drained_and_then_scaled_training_repeats_no_update(trainings: Trainings, volume: None) -> None:
    manifest = a_training(epochs=1, steps=100_000, resume="Never")  # Only a signal causes a checkpoint.
    container_of(manifest)["command"] = ["python", "-c", COUNTS_UPDATES]
    trainings.apply(manifest)
    before = wait_for(lambda: trainings.status(NAME).get("step", 0), "a step")
    drained(trainings)
    resumed = wait_for(lambda: trains(trainings, 1), "the workers to train")["checkpoint"]["resumedFrom"]
    assert resumed >= before
    wait_for(lambda: trainings.status(NAME)["step"] > resumed, "another step")
    before = trainings.status(NAME)["step"]
    trainings.kubectl("scale", "dt", NAME, "--replicas=1")
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"], status["scalings"]) == (2, 0, 1)
    assert status["checkpoint"]["resumedFrom"] >= before
    assert "the weight is 400.0" in trainings.kubectl("logs", f"{NAME}-worker-0")


def test_suspended_training_resumes_from_its_checkpoint(trainings: Trainings, volume: None, tmp_path: Path) -> None:
    manifest = a_training(epochs=EPOCHS, steps=40, resume="Never")
    trainings.apply(manifest)
    before = wait_for(lambda: saved(trainings), "a checkpoint")
    suspend(trainings, NAME, True)
    status = trainings.until(NAME, phase="Suspended")
    assert f"which resumes from the checkpoint at step {status['checkpoint']['step']}" in status["message"]
    explained(status)
    wait_for(lambda: not trainings.pods(NAME), "the pods to go")
    suspend(trainings, NAME, False)
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert status["checkpoint"]["resumedFrom"] >= before
    assert sha(trainings) == undisturbed(manifest, tmp_path)


@pytest.mark.parametrize(
    ("mode", "sizes"),
    [("Synchronous", (3, 1)), ("AllReduce", (3, 1)), ("Asynchronous", (3, 1))],
)
def test_scaling_workers_resumes_from_a_checkpoint(
    trainings: Trainings, volume: None, mode: str, sizes: tuple[int, ...]
) -> None:
    manifest = a_training(epochs=4 * len(sizes), steps=100_000, resume="Never")
    if mode == "AllReduce":
        manifest = as_ring(manifest)
    else:
        manifest["spec"]["parameterServer"]["strategy"] = mode
    trainings.apply(manifest)
    wait_for(lambda: trainings.status(NAME).get("step", 0) > 3, "the first steps")
    for attempt, workers in enumerate(sizes, start=1):
        before = trainings.status(NAME)["step"]
        trainings.kubectl("scale", "dt", NAME, f"--replicas={workers}")
        status = trainings.until(NAME, reason="Scaling")
        explained({**status, "message": status["message"].replace("1 worker", "3 workers")})
        assert f"the training saves a checkpoint and restarts with {workers} worker" in status["message"]
        trainings.until(NAME, attempt=attempt)
        status = wait_for(lambda: trains(trainings, attempt), "the workers to train")  # noqa: B023 - of this round
        assert len(trainings.pods(NAME, "worker")) == status["workers"]["desired"] == workers
        assert status["checkpoint"]["resumedFrom"] >= before, "it was saved first"
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"], status["scalings"]) == (len(sizes), 0, len(sizes))
    assert status["step"] == status["totalSteps"] or mode == "Asynchronous"
    sha(trainings)


@OWN_ONLY
@pytest.mark.exclusive
@pytest.mark.parametrize("ring", [False, True], ids=["servers", "ring"])
def test_training_continues_while_replacement_is_unschedulable(trainings: Trainings, volume: None, ring: bool) -> None:
    manifest = a_training(epochs=12, steps=100_000, resume="Never")
    manifest = as_ring(manifest) if ring else manifest
    first = f"{NAME}-coordinator-0" if ring else f"{NAME}-ps-0"
    manifest["spec"]["workers"] |= {"replicas": 3, "minReplicas": 2, "onLoss": "Continue"}
    trainings.apply(manifest)
    wait_for(lambda: trainings.status(NAME).get("step", 0) > 3, "the first steps")
    kubectl("cordon", "node0")
    try:
        trainings.kubectl("delete", "pod", f"{NAME}-worker-1", "--grace-period=1", "--wait=false")
        message = "the others continue without it until its replacement joins"
        wait_for(lambda: message in trainings.kubectl("logs", first), "the others to continue")
        before = wait_for(lambda: trainings.updates(first), "an answer")
        wait_for(lambda: trainings.updates(first) > before + 20, "updates without it")
        wait_for(lambda: trainings.status(NAME)["reason"] == "Unschedulable", "the reason")
    finally:
        kubectl("uncordon", "node0")
    status = trainings.wait(NAME)
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 0, 0), status
    log = trainings.kubectl("logs", f"{NAME}-worker-1")
    assert "worker-1 rejoined at step" in log


def trains(trainings: Trainings, attempt: int) -> dict[str, Any] | None:
    status = trainings.status(NAME)
    fits = status.get("attempt") == attempt and status.get("reason") == "Training"
    return status if fits and "resumedFrom" in status.get("checkpoint", {}) else None


def test_recreated_training_resumes_unless_resume_is_never(trainings: Trainings, volume: None, tmp_path: Path) -> None:
    manifest = a_training(epochs=3, steps=50)
    trainings.apply(manifest)
    first = trainings.wait(NAME)
    assert first["phase"] == "Succeeded", first
    assert "resumedFrom" not in first["checkpoint"], "there was nothing to resume from"
    wanted = undisturbed(manifest, tmp_path)
    assert sha(trainings) == wanted
    again(trainings, a_training(epochs=3, steps=50, resume="Never"))
    refused = trainings.wait(NAME)
    assert (refused["phase"], refused["reason"]) == ("Failed", "ScriptFailed")
    assert f"/checkpoints/{NAME} has checkpoints of another run" in refused["message"]
    explained(refused)
    again(trainings, manifest)
    status = trainings.wait(NAME)
    assert status["phase"] == "Succeeded", status
    assert status["checkpoint"]["resumedFrom"] == first["checkpoint"]["step"] > 0
    assert sha(trainings) == wanted
    again(trainings, a_training(epochs=4, steps=50))
    longer = trainings.wait(NAME)
    assert longer["phase"] == "Succeeded", longer
    assert longer["step"] == longer["totalSteps"] > status["step"]


def again(trainings: Trainings, manifest: dict[str, Any]) -> None:
    trainings.kubectl("delete", "dt", NAME, "--cascade=foreground")
    trainings.apply(manifest)


def test_checkpoint_folder_without_a_volume_is_rejected(trainings: Trainings) -> None:
    manifest = example(NAME)
    del manifest["spec"]["parameterServer"]["template"]
    trainings.apply(manifest)
    status = trainings.wait(NAME)
    assert (status["phase"], status["reason"]) == ("Failed", "InvalidSpec")
    explained(status)
