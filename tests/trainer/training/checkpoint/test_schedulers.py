"""Every torch scheduler, and the containers that states use, survive saving and restoring."""

import inspect
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from torch.optim.swa_utils import SWALR

from paceline.training.model import state_values
from tests.support.together import Worker, together

STEPS = 12
Make = Callable[[torch.optim.Optimizer], Any]
MAKE: dict[str, Make] = {
    "LambdaLR": lambda optimizer: schedulers.LambdaLR(optimizer, lambda epoch: 0.9**epoch),
    "MultiplicativeLR": lambda optimizer: schedulers.MultiplicativeLR(optimizer, lambda _: 0.9),
    "StepLR": lambda optimizer: schedulers.StepLR(optimizer, 3),
    "MultiStepLR": lambda optimizer: schedulers.MultiStepLR(optimizer, [2, 7, 7, 9]),
    "ConstantLR": lambda optimizer: schedulers.ConstantLR(optimizer, total_iters=8),
    "LinearLR": lambda optimizer: schedulers.LinearLR(optimizer, total_iters=8),
    "ExponentialLR": lambda optimizer: schedulers.ExponentialLR(optimizer, 0.9),
    "SequentialLR": lambda optimizer: schedulers.SequentialLR(
        optimizer, [schedulers.ConstantLR(optimizer), schedulers.MultiStepLR(optimizer, [2, 4])], [3]
    ),
    "PolynomialLR": lambda optimizer: schedulers.PolynomialLR(optimizer, 9),
    "CosineAnnealingLR": lambda optimizer: schedulers.CosineAnnealingLR(optimizer, 9),
    "ChainedScheduler": lambda optimizer: schedulers.ChainedScheduler(
        [schedulers.LinearLR(optimizer), schedulers.MultiStepLR(optimizer, [7, 8])]
    ),
    "ReduceLROnPlateau": lambda optimizer: schedulers.ReduceLROnPlateau(optimizer, patience=1, cooldown=1),
    "CyclicLR": lambda optimizer: schedulers.CyclicLR(optimizer, 0.01, 0.1, 4),
    "CosineAnnealingWarmRestarts": lambda optimizer: schedulers.CosineAnnealingWarmRestarts(optimizer, 3, 2),
    "OneCycleLR": lambda optimizer: schedulers.OneCycleLR(optimizer, 0.5, total_steps=STEPS + 1),
    "SWALR": lambda optimizer: SWALR(optimizer, 0.01),
}


def build(make: Make) -> tuple[torch.optim.Optimizer, Any]:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1, momentum=0.9)
    return optimizer, make(optimizer)


def rates(optimizer: torch.optim.Optimizer, scheduler: Any, steps: range) -> list[float]:
    """Return the learning rate after each step, with a loss that falls and then plateaus."""
    found = []
    for step in steps:
        optimizer.step()
        scheduler.step(*[max(3, 9 - step)] * isinstance(scheduler, schedulers.ReduceLROnPlateau))
        found.append(optimizer.param_groups[0]["lr"])
    return found


def test_table_covers_every_torch_scheduler() -> None:
    known = {
        name
        for name, kind in inspect.getmembers(schedulers, inspect.isclass)
        if issubclass(kind, schedulers.LRScheduler)
    }
    assert known - {"LRScheduler", "_LRScheduler"} <= MAKE.keys()


@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # PyTorch 2.8's SequentialLR passes it itself.
@pytest.mark.parametrize("name", MAKE)
def test_scheduler_resumes_after_any_step(name: str) -> None:
    expected = rates(*build(MAKE[name]), range(STEPS))
    for step in range(STEPS):
        before, after = build(MAKE[name]), build(MAKE[name])
        rates(*before, range(step))
        after[1].load_state_dict(state_values.decode(state_values.encode(before[1].state_dict())))
        after[0].param_groups[0].update({k: v for k, v in before[0].param_groups[0].items() if k != "params"})
        assert rates(*after, range(step, STEPS)) == expected[step:], step


@pytest.mark.parametrize(
    "value",
    [
        Counter("hello"),
        OrderedDict(b=1, a=2),
        defaultdict(int, a=1),
        defaultdict(list, {3: [1.5]}),
        deque([1, 2, 3], 3),
        deque(),
        {"nested": [Counter(), (deque([Counter("a")]),)]},
    ],
)
def test_collections_round_trip_with_their_types(value: Any) -> None:
    found = state_values.decode(state_values.encode(value))
    assert repr(found) == repr(value)


def test_numpy_scalars_decode_as_numbers() -> None:
    value = [np.float64(0.1), np.float32(0.5), np.int64(3), np.bool_(True)]
    assert state_values.decode(state_values.encode(value)) == [0.1, 0.5, 3, True]


def test_replacement_does_not_set_learning_rate(tmp_path: Path) -> None:
    def script(worker: Worker) -> float:
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
        if worker.rank == 0:
            worker.session.launch = replace(worker.session.launch, incarnation=1)
        worker.distribute(model, optimizer)
        before = model.weight.item()
        if worker.rank == 0:
            optimizer.param_groups[0]["lr"] = 8.0  # As from an unregistered scheduler.
        model.weight.sum().backward()
        optimizer.step()
        return before - model.weight.item()

    assert together(script, tmp_path) == pytest.approx([0.25, 0.25])
