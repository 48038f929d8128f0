"""An optimizer that is not distributed must not make the workers' weights drift apart."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from paceline.training.control.key_value_store import Comparisons
from paceline.training.worker.undistributed_optimizers import UndistributedOptimizers
from paceline_core.errors import WeightsDiffer
from tests.support.runs import Run
from tests.support.script_edits import edited


class Worker:
    """A model whose first layer has the distributed optimizer, and whose second has another."""

    world_size = 2

    def __init__(self, rank: int, comparisons: Comparisons) -> None:
        self.rank = rank
        self.steps = 0
        self.is_replaying = False
        self._comparisons = comparisons
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
        self.first, self.second = (torch.optim.SGD(layer.parameters(), lr=0.1) for layer in self.model)
        store: Any = self
        self.watch = UndistributedOptimizers(store, lambda: None if self.is_replaying else self.steps)
        self.watch.add(self.model, self.first)

    def differs_from(self, name: str, text: str) -> int | None:
        return self._comparisons.differs_from(self.rank, name, text)

    def step(self, *optimizers: torch.optim.Optimizer, data: float | None = None) -> None:
        self.model.zero_grad()
        self.model(torch.full((2,), float(self.rank if data is None else data))).square().sum().backward()
        for optimizer in optimizers:
            self.steps += optimizer is self.first
            optimizer.step()


@pytest.fixture
def workers() -> Iterator[list[Worker]]:
    comparisons = Comparisons()
    pair = [Worker(rank, comparisons) for rank in range(2)]
    yield pair
    for worker in pair:
        worker.watch.close()


def test_drift_is_found_at_next_distributed_step(workers: list[Worker]) -> None:
    for worker in workers:
        worker.step(worker.first, worker.second)
    workers[0].step(workers[0].first)
    with pytest.raises(WeightsDiffer, match=r"worker-1 and worker-0 trained 1.weight, 1.bias .* SGD was not passed"):
        workers[1].step(workers[1].first)


def frozen(worker: Worker) -> None:
    worker.step(worker.first)


def same_gradients(worker: Worker) -> None:
    worker.step(worker.first, worker.second, data=1.0)


def one_worker_alone(worker: Worker) -> None:
    worker.step(worker.first, *[worker.second] * (worker.rank == 0))


def distributed_later(worker: Worker) -> None:
    worker.step(worker.second)
    worker.watch.add(worker.model, worker.second)
    worker.step(worker.first, worker.second)


def module_outside(worker: Worker) -> None:
    own = torch.nn.Linear(1, 1)
    own(torch.full((1,), float(worker.rank))).backward()
    worker.step(torch.optim.SGD(own.parameters()), worker.first)


def inner_loop(worker: Worker) -> None:
    worker.step(torch.optim.SGD(worker.model[0].parameters()), worker.first)


def replay(worker: Worker) -> None:
    worker.is_replaying = worker.rank == 1
    worker.step(worker.first, worker.second)


@pytest.mark.parametrize(
    "step", [frozen, same_gradients, one_worker_alone, distributed_later, module_outside, inner_loop, replay]
)
def test_correct_scripts_raise_no_drift_error(workers: list[Worker], step: Callable[[Worker], None]) -> None:
    for worker in workers:
        for _ in range(5):
            step(worker)
        worker.watch.compare()


SCRIPT = """
import torch, paceline
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
body, head = (torch.optim.SGD(layer.parameters(), lr=0.01) for layer in model)
paceline.distribute(model, body)
for optimizers in STEPS:
    model.zero_grad()
    model(torch.full((3, 4), float(paceline.rank()))).square().mean().backward()
    for optimizer in optimizers:
        optimizer.step()
"""
TOGETHER = "[(body, head)] * 5"
AFTERWARDS = "[(body,)] * 3 + [(head,)] * 3"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "steps"),
    [
        *((strategy, TOGETHER) for strategy in ("AllReduce", "Synchronous", "Asynchronous", "LocalSteps")),
        ("AllReduce", AFTERWARDS),
    ],
    ids=["AllReduce", "Synchronous", "Asynchronous", "LocalSteps", "afterwards"],
)
@pytest.mark.sweep_except("AllReduce")
def test_forgotten_optimizer_fails_the_run(run: Run, strategy: str, steps: str) -> None:
    outcome = run(edited(SCRIPT, {"STEPS": steps}), strategy=strategy)
    assert outcome.code == 1, outcome.output
    assert "trained 1.weight, 1.bias with different gradients" in outcome.result["error"]["message"], outcome.output
