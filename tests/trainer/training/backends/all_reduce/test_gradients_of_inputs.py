"""Input gradients from torch.autograd.grad or torch.func stay local and trigger no reduction."""

from pathlib import Path

import torch
from torch import nn

from tests.support.rings import Worker, seeded, together, weights
from tests.support.trainer.reducer import data


def make() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = seeded(1, lambda: nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def forces(model: nn.Module) -> torch.Tensor:
    x = data(0, 77).requires_grad_()
    return torch.autograd.grad(model(x).sum(), x)[0]


def test_input_gradients_on_rank_0_change_no_weights(tmp_path: Path) -> None:
    def train(worker: Worker, computes: bool) -> dict[str, torch.Tensor]:
        model, optimizer = make()
        worker.distribute(model, optimizer)
        for number in range(6):
            optimizer.zero_grad()
            model(data(worker.rank, number)).square().mean().backward()
            optimizer.step()
            if computes and number == 2 and worker.rank == 0:
                forces(model)
        return weights(model)

    plain = together(lambda worker: train(worker, False), tmp_path)[0]
    found = together(lambda worker: train(worker, True), tmp_path)
    assert all(torch.equal(each[name], plain[name]) for each in found for name in plain)


def test_input_gradients_trigger_no_reduction(tmp_path: Path) -> None:
    def work(worker: Worker) -> int:
        model, optimizer = make()
        pair = worker.distribute(model, optimizer)
        forces(model)
        torch.func.grad(lambda x: model(x).sum())(data(0, 1))
        x = data(0, 2).requires_grad_()
        model(x).sum().backward(inputs=[x])
        return int(pair.reducers[0].passes)

    assert together(work, tmp_path) == [0, 0]


def test_manually_assigned_gradients_are_reduced(tmp_path: Path) -> None:
    def work(worker: Worker) -> dict[str, torch.Tensor]:
        model, optimizer = make()
        worker.distribute(model, optimizer)
        for number in range(3):
            optimizer.zero_grad(set_to_none=False)
            x = data(worker.rank, number).requires_grad_()
            (slope,) = torch.autograd.grad(model(x).sum(), x, create_graph=True)
            loss = (model(x).square() + slope.square().sum(1, keepdim=True)).mean()
            trained = list(model.parameters())
            for p, gradient in zip(trained, torch.autograd.grad(loss, trained, allow_unused=True), strict=True):
                p.grad = gradient
            optimizer.step()
        return weights(model)

    one, other = together(work, tmp_path)
    assert all(torch.equal(one[name], other[name]) for name in one)
