"""On the simulated accelerator, a resumed training and one with a replaced process equal the undisturbed one."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.runs import SERVER_WITH_GPU, Outcome, Reference, Run, manifest
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import seen
from tests.support.trainer.restarts import KEPT, ended, killed_when, started, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]
SCRIPT = (
    KEPT
    + """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(96, 6), torch.randn(96, 1))
model = nn.Sequential(nn.Linear(6, 300), nn.BatchNorm1d(300), nn.Dropout(0.3), nn.Linear(300, 1)).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.01))
torch.manual_seed(100 + paceline.rank())
batches = paceline.shard(torch.utils.data.DataLoader(data, batch_size=8, shuffle=True))
dies = "DIES" in os.environ and paceline.rank() == 1 and os.environ["PACELINE_INCARNATION"] == "0"
step = 0
for epoch in paceline.epochs(batches, 2):
    for x, y in batches:
        step += 1
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x.to("sim")), y.to("sim")).backward()
        if dies and step == 5:
            wait_until_kept()
            os.kill(os.getpid(), 9)
        optimizer.step()
        drawn = torch.rand(1, device="sim").item()
        if "SEEN" in os.environ:
            with open(os.environ["SEEN"] + f"-{paceline.rank()}", "a") as file: print(drawn, file=file)
        time.sleep(0.05)
"""
)
STRATEGIES = {
    "Synchronous": {"strategy": "Synchronous"},
    "LocalSteps": {"strategy": "LocalSteps", "localSteps": {"steps": 2, "outer": {"momentum": 0.5}}},
}
ROWS = pytest.mark.parametrize(("strategy", "servers"), [(name, on) for name in STRATEGIES for on in ("cpu", "sim")])
MEMORY = """
import torch, paceline
model = torch.nn.Sequential(*(torch.nn.Linear(128, 128, bias=False) for _ in range(8))).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters()))
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(8, 128), batch_size=2))
model[0].weight.data.mul_(0.5)  # So a resumed run has to load the checkpoint again.
for step, x in enumerate(batches):
    if step == 0:
        print("peak in weights:", torch.sim.max_memory_allocated() / (8 * 128 * 128 * 4))
    optimizer.zero_grad()
    model(x.to("sim")).sum().backward()
    optimizer.step()
"""


def settings(strategy: str, servers: str, **more: Any) -> dict[str, Any]:
    own = STRATEGIES[strategy] | {"replicas": 2} | (SERVER_WITH_GPU if servers == "sim" else {}) | more
    gradients = {"bucketMib": 0.004, "maxNorm": 5.0, "timeoutSeconds": 30}
    return {"parameterServer": own, "gradients": gradients, "checkpoint": {"everySteps": 2, "keep": 10}}


def device_manifest(strategy: str, servers: str, **more: Any) -> dict[str, Any]:
    return manifest(["python", "train.py"], **settings(strategy, servers, **more))


def first_checkpoint(outcome: Outcome) -> str:
    return str(min((outcome.folder / "checkpoints").glob("step-*")))


def check_same(outcome: Outcome, expected: Outcome, servers: str) -> None:
    assert outcome.code == 0, outcome.output
    assert outcome.result["weights_sha256"] == expected.result["weights_sha256"]
    assert ("updates on sim:0" in (outcome.folder / "logs/ps-1.log").read_text()) == (servers == "sim")


@ROWS
def test_resumed_run_equals_undisturbed_run(run: Run, reference: Reference, strategy: str, servers: str) -> None:
    whole = reference(device_manifest(strategy, "cpu"), SCRIPT)
    check_same(run(SCRIPT, "--resume", first_checkpoint(whole), **settings(strategy, servers)), whole, servers)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_cpu_servers_resume_from_servers_on_a_device(run: Run, reference: Reference, strategy: str) -> None:
    whole = reference(device_manifest(strategy, "sim"), SCRIPT)
    check_same(whole, reference(device_manifest(strategy, "cpu"), SCRIPT), "sim")
    check_same(run(SCRIPT, "--resume", first_checkpoint(whole), **settings(strategy, "cpu")), whole, "cpu")


@ROWS
def test_replacement_continues_random_number_sequence(
    tmp_path: Path, reference: Reference, strategy: str, servers: str
) -> None:
    whole = reference(device_manifest(strategy, "cpu"), SCRIPT)
    outcome = ended(started(tmp_path, device_manifest(strategy, servers), SCRIPT, DIES="1"), tmp_path)
    assert outcome.code == 0, outcome.output
    assert [*dict.fromkeys(seen(tmp_path, 1))] == seen(whole.folder.parent, 1)  # The device's random numbers.
    if strategy == "Synchronous":  # With local steps, the others do not wait for the replacement.
        check_same(outcome, whole, servers)
    assert [(each["replica"], each["alone"]) for each in outcome.result["restarts"]] == [("worker-1", True)]


def test_lost_shard_saved_from_replica_on_a_device(tmp_path: Path, reference: Reference) -> None:
    runner = started(tmp_path, device_manifest("Synchronous", "sim", replication=1), SCRIPT)
    killed_when(runner, "ps-1", lambda: steps_of(tmp_path) >= 3)
    outcome = ended(runner, tmp_path)
    check_same(outcome, reference(device_manifest("Synchronous", "cpu"), SCRIPT), "sim")
    assert "including the shard of ps-1" in outcome.output


@pytest.mark.parametrize("more", [{}, {"overlapSteps": 1, "encoding": "Int8"}], ids=["plain", "overlap"])
def test_two_process_pod_resumes_exactly(run: Run, more: dict[str, Any]) -> None:
    spec = settings("LocalSteps", "sim", localSteps={"steps": 2, **more}) | {"workers": 1, "processes": 2}
    # The second process resumes from the first one's snapshot with a new seed, so its dropout would differ.
    script = edited(SCRIPT, {"Dropout(0.3)": "Tanh()"}) + (
        "anchors = paceline.all_gather(len(paceline._training().backend.exchanges[0]._anchor))\n"
        "assert anchors[0] > anchors[1] == 0\n"
        "assert len(set(paceline.all_gather(sum(each.sum().item() for each in model.parameters())))) == 1\n"
    )
    whole = run(script, **spec)
    assert whole.code == 0, whole.output
    check_same(run(script, "--resume", first_checkpoint(whole), **spec), whole, "sim")


@pytest.mark.parametrize(("strategy", "state"), [("AllReduce", 2), ("LocalSteps", 2), ("Synchronous", 0)])
def test_resume_holds_optimizer_state_only_once(run: Run, strategy: str, state: int) -> None:
    spec = {"strategy": strategy, "workers": 1, "checkpoint": {"everySteps": 1, "keep": 10}}
    fresh = run(MEMORY, **spec)
    resumed = run(MEMORY, "--resume", first_checkpoint(fresh), **spec)
    assert resumed.code == 0, resumed.output
    before, after = (float(re.findall(r"peak in weights: (\S+)", each.output)[0]) for each in (fresh, resumed))
    assert after - before == pytest.approx(state, abs=0.5)
