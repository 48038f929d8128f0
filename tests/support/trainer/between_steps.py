"""Helpers for trainer/training/backends/parameter_server/test_between_steps.py and the tests that build on it."""

import copy
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

STEPS = 6
Script = Callable[[nn.Module, torch.optim.Optimizer, int, int], None]  # after each step: model, optimizer, rank, step
SEEDED = threading.Lock()  # the workers are threads, and torch's generator is one for all


def seeded(make: Callable[[], nn.Module]) -> nn.Module:
    with SEEDED:
        torch.manual_seed(3)
        return make()


def network() -> nn.Module:
    return seeded(lambda: nn.Sequential(nn.Linear(20, 300), nn.Tanh(), nn.Linear(300, 2)))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, after: Script, rank: int) -> None:
    """Train on the same batches on every worker, so that the result equals a single process's."""
    for step in range(STEPS):
        optimizer.zero_grad()
        x = torch.randn(8, 20, generator=torch.Generator().manual_seed(step))
        model(x).square().mean().backward()
        optimizer.step()
        after(model, optimizer, rank, step)


def nothing(*_: Any) -> None:
    pass


def loads(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    if step == 2:
        model.load_state_dict({k: v + 0.5 for k, v in model.state_dict().items()})


def writes_through_data(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    for parameter in model.parameters():
        parameter.data.clamp_(-0.05, 0.05)


def replaces_data(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    if step == 3:
        model[0].weight.data = torch.full((300, 20), 0.01)


def empties_a_row(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    with torch.no_grad():
        model[0].weight[7].zero_()


def averages_for_a_test(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    kept = {k: v.clone() for k, v in model.state_dict().items()}
    model.load_state_dict({k: v * 0 for k, v in kept.items()})
    model.load_state_dict(kept)


def optimizer_goes_back(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    if step == 1:
        optimizer.kept = copy.deepcopy(optimizer.state_dict())  # type: ignore[attr-defined]
    if step == 3:
        optimizer.load_state_dict(optimizer.kept)  # type: ignore[attr-defined]


def zeroes_momentum(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    if step == 3:
        empty = torch.optim.Adam(model.parameters(), lr=0.02)
        optimizer.load_state_dict(empty.state_dict())
