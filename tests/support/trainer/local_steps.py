"""Helpers for trainer/training/backends/parameter_server/local_steps/test_local_steps.py and the tests that build on it."""

from typing import Any

import torch
from safetensors.torch import load_file

from tests.support.runs import Outcome
from tests.support.script_edits import edited


def local(**settings: Any) -> dict[str, Any]:
    """Return a manifest's parameterServer section for LocalSteps."""
    return {"strategy": "LocalSteps", "replicas": 2, "localSteps": settings}


def weights(outcome: Outcome) -> dict[str, torch.Tensor]:
    assert outcome.code == 0, outcome.output
    return load_file(outcome.folder / "weights.safetensors")


EXACT = """
import torch, paceline
torch.manual_seed(1)
model = torch.nn.Linear(3000, 4)
with torch.no_grad():
    for parameter in model.parameters():
        parameter.copy_(torch.randint(-8, 9, parameter.shape) / 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.125)
model, optimizer = paceline.distribute(model, optimizer)
torch.manual_seed(100 + paceline.rank())
for _ in range(40):
    optimizer.zero_grad()
    model(torch.randint(-4, 5, (4, 3000)).float()).sum().backward()
    optimizer.step()
"""
SHARED = """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
target = torch.randn(8, 1)
x = torch.randn(SAMPLES, 8)
data = torch.utils.data.TensorDataset(x, x @ target)
model = nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
model, optimizer = paceline.distribute(model, optimizer)
seen = 0
for epoch in range(EPOCHS):
    for x, y in paceline.shard(torch.utils.data.DataLoader(data, batch_size=10, shuffle=True)):
        time.sleep(0.02)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss)
        seen += 1
        if "SEEN" in os.environ:
            with open(os.environ["SEEN"] + f"-{paceline.rank()}", "a") as file:
                print(epoch, *(f"{value:.6f}" for value in x[:, 0]), file=file)
print(f"made {seen} steps, finished {paceline.finished()}", flush=True)
"""


def shared(samples: int, epochs: int = 1) -> str:
    return edited(SHARED, {"SAMPLES": str(samples), "EPOCHS": str(epochs)})
