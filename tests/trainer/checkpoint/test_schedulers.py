"""Every scheduler of torch, saved in the middle, goes on as one that was not; and what others may keep their states in."""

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

from paceline.model import state_values
from tests.support.together import Worker, together

STEPS = 12
Make = Callable[[torch.optim.Optimizer], Any]
MAKE: dict[str, Make] = {
    "LambdaLR": lambda it: schedulers.LambdaLR(it, lambda epoch: 0.9**epoch),
    "MultiplicativeLR": lambda it: schedulers.MultiplicativeLR(it, lambda _: 0.9),
    "StepLR": lambda it: schedulers.StepLR(it, 3),
    "MultiStepLR": lambda it: schedulers.MultiStepLR(it, [2, 7, 7, 9]),
    "ConstantLR": lambda it: schedulers.ConstantLR(it, total_iters=8),
    "LinearLR": lambda it: schedulers.LinearLR(it, total_iters=8),
    "ExponentialLR": lambda it: schedulers.ExponentialLR(it, 0.9),
    "SequentialLR": lambda it: schedulers.SequentialLR(
        it, [schedulers.ConstantLR(it), schedulers.MultiStepLR(it, [2, 4])], [3]
    ),
    "PolynomialLR": lambda it: schedulers.PolynomialLR(it, 9),
    "CosineAnnealingLR": lambda it: schedulers.CosineAnnealingLR(it, 9),
    "ChainedScheduler": lambda it: schedulers.ChainedScheduler(
        [schedulers.LinearLR(it), schedulers.MultiStepLR(it, [7, 8])]
    ),
    "ReduceLROnPlateau": lambda it: schedulers.ReduceLROnPlateau(it, patience=1, cooldown=1),
    "CyclicLR": lambda it: schedulers.CyclicLR(it, 0.01, 0.1, 4),
    "CosineAnnealingWarmRestarts": lambda it: schedulers.CosineAnnealingWarmRestarts(it, 3, 2),
    "OneCycleLR": lambda it: schedulers.OneCycleLR(it, 0.5, total_steps=STEPS + 1),
    "SWALR": lambda it: SWALR(it, 0.01),
}


def made(make: Make) -> tuple[torch.optim.Optimizer, Any]:
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1, momentum=0.9)
    return optimizer, make(optimizer)


def rates(optimizer: torch.optim.Optimizer, scheduler: Any, steps: range) -> list[float]:
    """The learning rate after each of these steps; the loss falls for a while."""
    found = []
    for step in steps:
        optimizer.step()
        scheduler.step(*[max(3, 9 - step)] * isinstance(scheduler, schedulers.ReduceLROnPlateau))
        found.append(optimizer.param_groups[0]["lr"])
    return found


def test_the_table_has_all() -> None:
    known = {
        name for name, it in inspect.getmembers(schedulers, inspect.isclass) if issubclass(it, schedulers.LRScheduler)
    }
    assert known - {"LRScheduler", "_LRScheduler"} <= MAKE.keys()


@pytest.mark.parametrize("name", MAKE)
def test_it_goes_on_after_any_step(name: str) -> None:
    expected = rates(*made(MAKE[name]), range(STEPS))
    for step in range(STEPS):
        before, after = made(MAKE[name]), made(MAKE[name])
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
def test_what_states_are_kept_in_comes_back_as_it_was(value: Any) -> None:
    found = state_values.decode(state_values.encode(value))
    assert repr(found) == repr(value)


def test_numbers_of_numpy_come_back_as_numbers() -> None:
    value = [np.float64(0.1), np.float32(0.5), np.int64(3), np.bool_(True)]
    assert state_values.decode(state_values.encode(value)) == [0.1, 0.5, 3, True]


def test_where_a_worker_was_replaced_the_others_schedule_counts(tmp_path: Path) -> None:
    def script(worker: Worker) -> float:
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
        if worker.rank == 0:
            worker.session.launch = replace(worker.session.launch, incarnation=1)
        worker.distribute(model, optimizer)
        before = model.weight.item()
        if worker.rank == 0:
            optimizer.param_groups[0]["lr"] = 8.0  # of a scheduler that paceline.state() was not given
        model.weight.sum().backward()
        optimizer.step()
        return before - model.weight.item()

    assert together(script, tmp_path) == pytest.approx([0.25, 0.25])
