"""A worker syncs the simulated accelerator at most twice per step, and sends its final gradients."""

import json
import re

import pytest

from tests.support.runs import Run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]
BUDGET = """
import json, torch, paceline
from torch import nn

def nothing(model): pass
def clips(model): nn.utils.clip_grad_norm_(model.parameters(), 0.01)
def clamps(model): model[0].weight.data.mul_(0.99)

for change in (nothing, clips, clamps):
    for layers in (2, 8):
        model = nn.Sequential(*(part for _ in range(layers) for part in (nn.Linear(64, 64), nn.BatchNorm1d(64))))
        model.to("sim")[2].requires_grad_(False)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        model, optimizer = paceline.distribute(model, torch.optim.SGD(trained, lr=0.01))
        counts = []
        for step in range(5):
            torch.sim.syncs.clear()
            torch.sim.copied.clear()
            optimizer.zero_grad()
            model(torch.randn(4, 64, device="sim")).square().mean().backward()
            if change is clips: change(model)
            torch.sim.work(0.02)
            optimizer.step()
            if change is clamps: change(model)
            counts.append([sync.place for sync in torch.sim.syncs if sync.in_training_thread])
        copies = torch.sim.copied["to host"] / sum(parameter.nbytes for parameter in trained)
        print("counted", json.dumps([change.__name__, max(counts[2:], key=len), copies]))
"""
WRITES = """
import torch, paceline

def nothing(weight): pass
def replaces(weight): weight.grad.data = weight.grad.data * 0
def clamps(weight): weight.grad.data.clamp_(-1, 1)
def flips_two_signs(weight): weight.grad.data[100, 101:103] *= -1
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

for change in (nothing, replaces, clamps, flips_two_signs, accumulates, overflows):
    for dtype in (torch.float32, torch.bfloat16):
        alone = train(change, dtype, lambda *_: None)
        assert torch.equal(train(change, dtype, paceline.distribute), alone), (change, dtype)
"""


def test_step_syncs_accelerator_at_most_twice(run: Run) -> None:
    outcome = run(BUDGET, workers=1, gradients={"bucketMib": 0.004})
    assert outcome.code == 0, outcome.output
    rows = [json.loads(row) for row in re.findall(r"counted (.*)", outcome.output)]
    assert len(rows) == 6
    for change, syncs, copies in rows:
        assert len(syncs) <= 2, (change, syncs)
        assert copies < (2.5 if change == "clamps" else 1.5), change  # A script's changes to parameters are sent too.


@pytest.mark.sweep
def test_gradients_changed_after_sending_are_resent(run: Run) -> None:
    outcome = run(WRITES, workers=1, gradients={"bucketMib": 0.03})
    assert outcome.code == 0, outcome.output
