"""The waits and the pinned memory of workers and servers on the simulated accelerator, and changed gradients."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.runs import LONGEST_SECONDS, Run, environment

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]
BUDGET = """
import json, torch, paceline
from torch import nn

def nothing(model): pass
def clips(model): nn.utils.clip_grad_norm_(model.parameters(), 0.01)
def clamps(model): model[0].weight.data.mul_(0.99)

for change in (nothing, clips, clamps):
    for layers in (2, 8):
        pinned = torch.sim.pinned_bytes()
        model = nn.Sequential(*(part for _ in range(layers) for part in (nn.Linear(65, 65), nn.BatchNorm1d(65))))
        model.to("sim")[2].requires_grad_(False)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        model, optimizer = paceline.distribute(model, torch.optim.SGD(trained, lr=0.01))
        counts = []
        for step in range(5):
            torch.sim.syncs.clear()
            torch.sim.copied.clear()
            optimizer.zero_grad()
            model(torch.randn(4, 65, device="sim")).square().mean().backward()
            if change is clips: change(model)
            torch.sim.work(0.02)
            optimizer.step()
            if change is clamps: change(model)
            counts.append([sync.place for sync in torch.sim.syncs if sync.in_training_thread])
            spinning = [sync.place for sync in torch.sim.syncs if sync.spins and not sync.in_training_thread]
            assert not spinning, spinning
        weights = sum(parameter.nbytes for parameter in trained)
        pinned = (torch.sim.pinned_bytes() - pinned) / weights
        assert layers == 2 or 2 <= pinned < 3, pinned  # Separate allocations would be rounded up to 3.8.
        copies = torch.sim.copied["to host"] / weights
        print("counted", json.dumps([change.__name__, max(counts[2:], key=len), copies]))
"""
TABLES = """
ROWS, WIDTH = 5, 64

def train_tables(device, ids_device):
    torch.manual_seed(0)
    tables = [nn.EmbeddingBag(ROWS, WIDTH, mode=mode, padding_idx=1, sparse=True) for mode in ("mean", "sum", "sum")]
    tables += [nn.Embedding(ROWS, WIDTH, padding_idx=padding, sparse=True) for padding in (None, 1)]
    model = nn.ModuleList([*tables, nn.Linear(1, 1)]).to(device)
    mean, weighted, unused, plain, padded, dense = model
    optimizer = torch.optim.SGD(model.parameters(), lr=10.0)
    if device == "sim": paceline.distribute(model, optimizer)
    for step in range(3):
        ids, offsets = torch.randint(ROWS, (200,)).to(ids_device), torch.tensor([0, 7, 7, 90]).to(ids_device)
        features = torch.rand(200, 1).to(device) / 10
        torch.sim.syncs.clear()
        torch.sim.copied.clear()
        optimizer.zero_grad()
        torch.sim.work(0.02)
        found = [mean(ids.view(4, -1)), weighted(ids, offsets, dense(features).view(-1) / 10)]
        found += [unused(torch.ones_like(ids), offsets), plain(ids), padded(ids)]
        loss = torch.cat(found).square().mean()
        torch.sim.work(0.02)
        loss.backward()
        optimizer.step()
    syncs = [sync.place for sync in torch.sim.syncs if sync.in_training_thread]
    assert len(syncs) <= (1 if ids.is_cpu else 2), syncs
    assert torch.sim.copied["to host"] <= len(tables) * (ROWS * WIDTH * 4 + (0 if ids.is_cpu else ids.nbytes))
    return {name: tensor.cpu() for name, tensor in model.state_dict().items()}

for ids_device in ("cpu", "sim"):
    torch.testing.assert_close(train_tables("sim", ids_device), train_tables("cpu", "cpu"), rtol=1e-4, atol=1e-5)
"""
WRITES = """
import torch, paceline

def nothing(weight): pass
def replaces(weight): weight.grad.data = weight.grad.data * 0
def clamps(weight): weight.grad.data.clamp_(-1, 1)
def flips_two_signs(weight): weight.grad.data[100, 101:103] *= -1
def writes_one_weight(weight): weight.data[100, 101] = 4
def accumulates(weight): weight.sum().backward()
def overflows(weight): weight.grad.data[100, 101] = float("inf")

def train(change, dtype, distribute):
    model = torch.nn.Linear(512, 128, bias=False, dtype=dtype, device="sim")
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    distribute(model, optimizer)
    for step in range(4):
        optimizer.zero_grad()
        (model.weight.sum() * 1e-3 + 1000 * model.weight[100, 101]).backward()
        if step == 2: change(model.weight)
        if model.weight.grad.isfinite().all() or distribute is paceline.distribute: optimizer.step()
    return model.weight.detach().cpu()

for change in (nothing, replaces, clamps, flips_two_signs, writes_one_weight, accumulates, overflows):
    for dtype in (torch.float32, torch.bfloat16):
        alone = train(change, dtype, lambda *_: None)
        assert torch.equal(train(change, dtype, paceline.distribute), alone), (change, dtype)
"""


def test_step_syncs_accelerator_at_most_twice(run: Run) -> None:
    outcome = run(BUDGET + TABLES, workers=1, gradients={"bucketMib": 0.004})
    assert outcome.code == 0, outcome.output
    rows = [json.loads(row) for row in re.findall(r"counted (.*)", outcome.output)]
    assert len(rows) == 6
    for change, syncs, copies in rows:
        assert len(syncs) <= 2, (change, syncs)
        assert copies < (2.5 if change == "clamps" else 1.5), change  # A script's changes to parameters are sent too.


SERVER = """
import json, os, torch
from tests.support.inprocess import Served, Trainee, equal
from paceline.training.backends.parameter_server.server import bucket_pool
bucket_pool.BATCH_BYTES = 16 << 10

def train(gradients, has_gpu):
    os.environ["PACELINE_SERVER_GPU"] = has_gpu
    served = Served(gradients=gradients)
    trainee = Trainee(served.address, gradients=gradients)
    torch.sim.syncs.clear()
    trainee.steps(range(3))
    syncs = len(torch.sim.syncs) / 3
    buckets = len(served.service.executors[0].shard.buckets)
    weights = trainee.weights()
    served.stop()
    return weights, [buckets, syncs]

for clipping in ({}, {"maxNorm": 0.1}):
    gradients = {"bucketMib": 1 / 256, **clipping}
    weights, counts = train(gradients, "1")
    assert equal(weights, train(gradients, "0")[0])
    print(json.dumps(counts))
"""


def test_server_waits_for_each_batch_of_buckets_and_not_each_bucket() -> None:
    command = [sys.executable, "-c", SERVER]
    root = Path(__file__).parents[5]
    done = subprocess.run(command, cwd=root, env=environment(), capture_output=True, text=True, timeout=LONGEST_SECONDS)
    assert done.returncode == 0, done.stderr
    # Each of two batches waits for its check and its copy. Clipping waits after each batch's mean, and for the norm.
    assert [json.loads(line) for line in done.stdout.splitlines()] == [[5, 2 * 2], [5, 2 * 3 + 1]]


def test_gradients_changed_after_sending_are_resent(run: Run) -> None:
    outcome = run(WRITES, workers=1, gradients={"bucketMib": 0.03})
    assert outcome.code == 0, outcome.output
