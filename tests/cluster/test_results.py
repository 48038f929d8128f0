"""What a submitted DDP script writes comes back, whatever happens to its pods."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest
import yaml

from paceline_core.manifest import results_policy
from tests.cluster.conftest import OWN_ONLY, checkpoint_volume, inside, training, wait_for
from tests.cluster.test_submit import a_user

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), OWN_ONLY]
# As in PyTorch's tutorial, rank 0 saves snapshot.pt, and each rank resumes from it if it has one.
SCRIPT = """
import os, time, torch, torch.distributed as dist
from pathlib import Path

def check_gpu():
    if os.path.exists("/tmp/dead-gpu"):
        raise RuntimeError("CUDA error: unspecified launch failure")

check_gpu()
dist.init_process_group("gloo")
rank = dist.get_rank()
os.makedirs("logs/run", exist_ok=True)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
first = torch.load("snapshot.pt")["epoch"] if os.path.exists("snapshot.pt") else 0
starts = [None, None]
dist.all_gather_object(starts, first)
for epoch in range(first, first + 8):
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    if rank == 0:
        torch.save({"epoch": epoch + 1}, "snapshot.pt")
        if epoch == 3:
            Path("best.pt").write_text("epoch 3")
if rank == 0:
    with open("logs/run/starts.log", "a") as log:
        print(starts, os.environ["PACELINE_RUN_ID"], file=log)
dist.barrier()
print("trained from", starts)
"""
FAULTS = """
Path(f"logs/{rank}").touch()
assert len(Path("logs/run/starts.log").read_text().splitlines()) == first // 8 + 1
if (first, rank) == (8, 1):
    Path("/tmp/dead-gpu").touch()
    check_gpu()
if (first, rank) == (16, 0):
    Path("model.pt").write_text("trained")
    while not os.path.exists("/tmp/typo"):
        time.sleep(0.1)
    prnt("done")
time.sleep(3600)
"""
AWAITS_THE_END = """
while rank == 0 and not os.path.exists("/tmp/end"):
    time.sleep(0.1)
dist.barrier()
"""


@pytest.fixture
def user(trainings, tmp_path):
    return a_user(trainings, tmp_path, "alice", "--clusterrole=edit")


def starts(trainings):
    """Wait until worker 0's pod has trained, and return the epochs at which the ranks started."""
    return wait_for(lambda: re.findall(r"trained from (.*)", trainings.log("train-worker-0")), "eight epochs")


def signal_session(process, number):
    """Signal the command that `process` has started through setsid, along with its children."""
    for child in psutil.Process(process.pid).children(recursive=True):
        with suppress(ProcessLookupError):
            if os.getsid(child.pid) == child.pid:
                os.killpg(child.pid, number)


def test_files_survive_a_lost_pod_a_dead_gpu_and_a_typo(trainings, user):
    (user.folder / "train.py").write_text(SCRIPT + FAULTS)
    manifest = training("train", ["python", "train.py"], workers=2, strategy="AllReduce", backoffLimit=1)
    (user.folder / "training.yaml").write_text(yaml.safe_dump(manifest))
    with checkpoint_volume(trainings):
        user.paceline(
            "submit training.yaml --code . --storage pvc://checkpoints --checkpoint-every 0 --shared-dir logs/run"
        )
        trainings.until("train", phase="Running")
        starts(trainings)
        trainings.kubectl("delete", "pod", "train-worker-0", "--wait=false")
        # In kept pods, a failure counts only once the operator has seen the workers join.
        trainings.until("train", attempt=2, joined=True)
        trainings.kubectl("exec", "train-worker-0", "-c", "trainer", "--", "touch", "/tmp/typo")
        status = trainings.wait("train")
        output = user.paceline("download train -o results")
    failures = [(failure["replica"], failure["counted"]) for failure in status["failures"]]
    assert failures == [("worker-0", False), ("worker-1", True), ("worker-0", True)], status["failures"]
    assert "name 'prnt' is not defined" in status["message"]
    assert output.splitlines()[0].endswith("after the script failed; the training is Failed")
    best, model, log = (
        (user.folder / "results" / name).read_text() for name in ("best.pt", "model.pt", "logs/run/starts.log")
    )
    assert (best, model) == ("epoch 3", "trained")
    run_id = trainings.get("train")["metadata"]["uid"].replace("-", "")
    assert log.splitlines() == [f"[{epoch}, {epoch}] {run_id}" for epoch in (0, 8, 16)]


def test_without_storage_ranks_restart_alike_and_a_sleeping_laptop_learns_of_its_loss(trainings, user):
    (user.folder / "train.py").write_text(SCRIPT + AWAITS_THE_END)
    words = [sys.executable, "-P", "-m", "paceline.cli", "submit", "train.py", "--workers", "2", "--follow"]
    # When its own child stops, nsenter stops too, and may do so only after the SIGCONT. So setsid stands between them.
    command = inside("setsid", "--fork", "--wait", "env", f"KUBECONFIG={user.kubeconfig}", *words)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=user.folder, **pipes) as laptop:
        try:
            assert any(line.startswith("Running") for line in laptop.stdout)
            signal_session(laptop, signal.SIGSTOP)
            starts(trainings)
            trainings.kubectl("delete", "pod", "train-worker-1", "--wait=false")
            trainings.until("train", attempt=1, phase="Running")
            assert starts(trainings) == ["[0, 0]"]
            index = f"{results_policy.HELD}/worker-0.json"
            sleeps_on = f"touch /tmp/end; until [ -e {index} ]; do sleep 0.1; done; touch -d '1 hour ago' {index}"
            trainings.kubectl("exec", "train-worker-0", "--", "sh", "-c", sleeps_on, check=False)
            status = trainings.wait("train")
            signal_session(laptop, signal.SIGCONT)
            output = laptop.communicate()[0]
        finally:
            if laptop.poll() is None:
                signal_session(laptop, signal.SIGKILL)
    (condition,) = (each for each in status["conditions"] if each["type"] == "ResultsSaved")
    assert (status["phase"], condition["status"], condition["reason"]) == ("Succeeded", "False", "NotFetched")
    assert laptop.returncode == 1
    assert "train has succeeded, but the results of worker-0 are lost, because no client fetched them" in output
