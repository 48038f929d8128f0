"""The changes between steps that take effect, and their timing."""

import threading
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.training.backends.parameter_server.server.shard import Push, Shard
from paceline.training.model.signature import Signature, TensorInfo
from paceline_core.errors import UsageError
from tests.support.together import Worker, saved, together
from tests.support.trainer.between_steps import (
    averages_for_a_test,
    network,
    nothing,
    seeded,
    train,
)


def step(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int = 0) -> None:
    optimizer.zero_grad()
    x = torch.randn(8, 20, generator=torch.Generator().manual_seed(seed))
    model(x).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("rows", [10, 200_000])
def test_mostly_zero_gradients_are_unscaled_correctly(tmp_path: Path, rows: int) -> None:
    def run(distribute: Any) -> torch.Tensor:
        model = seeded(lambda: nn.Embedding(rows, 4))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        distribute(model, optimizer)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for _ in range(3):
            optimizer.zero_grad()
            scaler.scale(model(torch.tensor([3, 7])).square().sum()).backward()
            scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        return model.weight[3].detach().clone()

    found = together(lambda worker: run(worker.distribute), tmp_path, 1)[0]
    torch.testing.assert_close(found, run(lambda *_: None))


def test_weight_swap_by_finished_worker_keeps_updates(tmp_path: Path) -> None:
    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        for number in range(2 if worker.rank == 0 else 8):
            step(model, optimizer, number)
        if worker.rank == 0:
            averages_for_a_test(model, optimizer, 0, 0)
        return {k: v.clone() for k, v in model.state_dict().items()}

    last = together(script, tmp_path)[1]
    for name, tensor in saved(tmp_path).items():
        assert torch.equal(last[name], tensor), name


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
def test_final_change_on_rank_1_is_not_saved(tmp_path: Path, strategy: str) -> None:
    stepped = threading.Barrier(2)  # If worker 0 left first, worker 1 would be the lowest rank.

    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        worker.distribute(model, optimizer)
        step(model, optimizer)
        stepped.wait(20)
        if worker.rank == 1:
            with torch.no_grad():
                model[0].weight.fill_(3.0)

    together(script, tmp_path, strategy=strategy)
    assert torch.equal(saved(tmp_path)["0.weight"], network()[0].weight)


def swaps(model: nn.Linear, optimizer: torch.optim.Optimizer, update: Callable[[], None]) -> None:
    update()
    averages_for_a_test(model, optimizer, 0, 0)


def clips(model: nn.Linear, _: torch.optim.Optimizer, update: Callable[[], None]) -> None:
    for _ in range(2):
        update()
        model.weight.data[0, 0] = 0.0


@pytest.mark.parametrize(("change", "expected"), [(swaps, [-5.0, -5.0]), (clips, [-1.0, -6.0])])
def test_weight_change_keeps_concurrent_asynchronous_updates(
    tmp_path: Path, change: Callable[..., None], expected: list[float]
) -> None:
    """Worker 1 makes three updates while worker 0 holds changed weights."""
    turns = [threading.Event() for _ in range(2)]

    def script(worker: Worker) -> None:
        model = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)

        def update() -> None:
            model.weight.grad = torch.ones(1, 2)
            optimizer.step()

        if worker.rank == 0:
            change(model, optimizer, update)
            turns[0].set()
            turns[1].wait(30)
            update()
        else:
            turns[0].wait(30)
            for _ in range(3):
                update()
            turns[1].set()

    together(script, tmp_path, strategy="Asynchronous")
    assert saved(tmp_path)["weight"].tolist() == [expected]


def test_replaced_parameter_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        model[0].weight = nn.Parameter(torch.zeros(300, 20))
        optimizer.param_groups[0]["params"] = list(model.parameters())
        step(model, optimizer)

    with pytest.raises(UsageError, match="the optimizer's parameters changed"):
        together(script, tmp_path, 1)


@pytest.mark.parametrize("way", ["clear", "assign"])
def test_clearing_optimizer_state_clears_it_on_servers(tmp_path: Path, way: str) -> None:
    def run(distribute: Any) -> nn.Module:
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        distribute(model, optimizer)
        for number in range(6):
            step(model, optimizer, number)
            if number == 2 and way == "clear":
                optimizer.state.clear()
            elif number == 2:
                optimizer.state = defaultdict(dict)
        return model

    found = together(lambda worker: run(worker.distribute).state_dict(), tmp_path, shards=2)[0]
    for name, tensor in run(lambda *_: None).state_dict().items():
        assert torch.equal(found[name], tensor), name


def test_assigning_optimizer_state_directly_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        worker.distribute(model, optimizer)
        step(model, optimizer)
        optimizer.state[model[0].weight] = {"step": torch.tensor(5.0)}
        step(model, optimizer)

    with pytest.raises(UsageError, match=r"change the result of optimizer\.state_dict\(\)"):
        together(script, tmp_path, 1)


def test_frozen_parameter_change_on_one_worker_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD(model[2].parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        if worker.rank == 1:
            model[0].bias.fill_(5.0)
        train(model, optimizer, nothing, worker.rank)

    with pytest.raises(UsageError, match=r"worker-1 changed 0\.bias between two steps"):
        together(script, tmp_path)


def test_buffer_change_on_one_worker_is_reverted(tmp_path: Path) -> None:
    def script(worker: Worker) -> float:
        model = network()
        model.register_buffer("scale", torch.ones(3))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        step(model, optimizer)
        if worker.rank == 1:
            model.scale.fill_(5.0)
        step(model, optimizer)
        return float(model.scale.sum())

    assert together(script, tmp_path) == [3.0, 3.0]


def test_reloaded_frozen_weights_are_sent_once(tmp_path: Path) -> None:
    def script(worker: Worker) -> list[int]:
        model = seeded(lambda: nn.Sequential(nn.Linear(20, 3000), nn.Linear(3000, 2)))
        model[0].requires_grad_(False)
        optimizer = torch.optim.SGD(model[1].parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        sent = []
        for number in range(5):
            before = worker.session.exchanges[0].traffic[0]
            step(model, optimizer, number)
            sent.append(worker.session.exchanges[0].traffic[0] - before)
            if number == 1:
                model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()})
        return sent

    first, _ = together(script, tmp_path)
    assert first[2] > 200_000 > max(first[1], first[3], first[4])


def test_nested_models_train_with_separate_optimizers(tmp_path: Path) -> None:
    def run(distribute: Any) -> nn.Module:
        encoder, head = seeded(lambda: nn.Linear(20, 30)), seeded(lambda: nn.Linear(30, 2))
        whole = nn.Sequential(encoder, head)
        slow, fast = torch.optim.SGD(encoder.parameters(), lr=0.01), torch.optim.Adam(head.parameters(), lr=0.01)
        distribute(encoder, slow)
        distribute(whole, fast)
        for number in range(5):
            x = torch.randn(8, 20, generator=torch.Generator().manual_seed(number))
            slow.zero_grad()
            fast.zero_grad()
            whole(x).square().mean().backward()
            slow.step()
            fast.step()
        return whole

    for found in together(lambda worker: run(worker.distribute).state_dict(), tmp_path):
        for name, tensor in run(lambda *_: None).state_dict().items():
            assert torch.equal(found[name], tensor), name


def test_unscaling_keeps_float64_precision() -> None:
    info = TensorInfo("p", (1,), "float64")
    shard = Shard(Signature("SGD", ({"lr": 1.0},), (info,), (0,), (), (), (), {}), 0, 1, 1 << 20)
    for worker in range(2):
        shard.gradients(worker)[0].slices[0].fill_(2.0 * (1 + 1e-12))
    shard.average(0, {w: Push(unscale=0.5) for w in range(2)})
    gradient = shard.leaves[0][0].grad
    assert gradient is not None
    assert gradient.item() == 1 + 1e-12
