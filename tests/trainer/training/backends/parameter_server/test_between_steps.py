"""Changes that a script makes to parameters, optimizer state and buffers between steps reach the servers."""

import copy
import pickle
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from paceline.training._torch.tensor_watcher import TensorWatcher
from paceline_core.errors import UsageError
from tests.support.together import Worker, saved, together
from tests.support.trainer.between_steps import (
    STEPS,
    Script,
    averages_for_a_test,
    empties_a_row,
    loads,
    network,
    nothing,
    optimizer_goes_back,
    replaces_data,
    seeded,
    train,
    writes_through_data,
    zeroes_momentum,
)

pytestmark = pytest.mark.slow


def loads_at_the_end(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int, step: int) -> None:
    if step == STEPS - 1:
        model.load_state_dict({k: v * 0 + 7 for k, v in model.state_dict().items()})


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
@pytest.mark.parametrize(
    "after",
    [
        nothing,
        loads,
        writes_through_data,
        replaces_data,
        empties_a_row,
        averages_for_a_test,
        loads_at_the_end,
        optimizer_goes_back,
        zeroes_momentum,
    ],
)
def test_changes_between_steps_match_single_process(tmp_path: Path, after: Script, strategy: str) -> None:
    workers = 2 if strategy == "Synchronous" else 1

    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        worker.distribute(model, optimizer)
        train(model, optimizer, after, worker.rank)
        return model.state_dict()

    expected = network()
    train(expected, torch.optim.Adam(expected.parameters(), lr=0.01), after, 0)
    for found in (*together(script, tmp_path, workers, shards=2, strategy=strategy), saved(tmp_path)):
        for name, tensor in expected.state_dict().items():
            assert torch.equal(found[name], tensor), (name, (found[name] - tensor).abs().max())


def test_reinitialized_layer_takes_rank_0_values(tmp_path: Path) -> None:
    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        with torch.no_grad():
            model[2].weight.fill_(worker.rank + 1.0)
        train(model, optimizer, nothing, worker.rank)
        return model.state_dict()

    for found in (*together(script, tmp_path), saved(tmp_path)):
        assert torch.equal(found["2.weight"], torch.ones(2, 300))


def test_weight_change_on_one_worker_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        if worker.rank == 1:
            with torch.no_grad():
                model[2].bias.fill_(1.0)
        train(model, optimizer, nothing, worker.rank)

    with pytest.raises(UsageError, match=r"worker-1 changed 2\.bias between two steps"):
        together(script, tmp_path)


@pytest.mark.parametrize("order", ["before distribute", "after distribute"])
@pytest.mark.parametrize(
    "kind",
    [torch.optim.SGD, torch.optim.Adam, torch.optim.Adagrad, torch.optim.NAdam, torch.optim.ASGD, torch.optim.Rprop],
)
@pytest.mark.sweep_except(
    "SGD-before distribute", "Adam-after distribute", "NAdam-before distribute", "ASGD-after distribute"
)
def test_manual_save_and_load_resumes_exactly(tmp_path: Path, kind: Any, order: str) -> None:
    settings: dict[str, Any] = {"lr": 0.01} | ({"momentum": 0.9} if kind is torch.optim.SGD else {})
    file = tmp_path / "checkpoint.pt"

    def begin(worker: Worker) -> None:
        model = network()
        optimizer = kind(model.parameters(), **settings)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        if worker.rank == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)

    def resume(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = kind(model.parameters(), **settings)
        if order == "after distribute":
            worker.distribute(model, optimizer)
        checkpoint = torch.load(file, weights_only=True)
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        if order == "before distribute":
            worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        return model.state_dict()

    (tmp_path / "first").mkdir()
    (tmp_path / "second").mkdir()
    together(begin, tmp_path / "first", shards=2)
    found = together(resume, tmp_path / "second", shards=2)[1]
    model = network()
    optimizer = kind(model.parameters(), **settings)
    for _ in range(2):
        train(model, optimizer, nothing, 0)
    for name, tensor in model.state_dict().items():
        assert torch.equal(found[name], tensor), (name, (found[name] - tensor).abs().max())


def test_copied_optimizer_has_state_without_paceline_references(tmp_path: Path) -> None:
    def script(worker: Worker) -> tuple[bytes, Any, dict[Any, Any]]:
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        return pickle.dumps(optimizer), copy.deepcopy(optimizer), optimizer.state_dict()

    data, copied, state = together(script, tmp_path)[0]
    assert b"paceline" not in data
    assert type(copied) is torch.optim.Adam
    for clone in (copied, pickle.loads(data)):
        assert clone.state_dict()["state"][0]["step"] == STEPS
        assert torch.equal(clone.state_dict()["state"][0]["exp_avg"], state["state"][0]["exp_avg"])


def test_parameter_group_added_after_distribute_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model, late = network(), nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        optimizer.add_param_group({"params": late.parameters()})

    with pytest.raises(UsageError, match=r"give it all parameters before that call"):
        together(script, tmp_path, workers=1)


class Assigns(nn.Module):
    """A model that reassigns a small buffer in each forward pass, and has a large constant one."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(20, 2)
        self.register_buffer("seen", torch.zeros(3))
        self.register_buffer("mask", torch.ones(1 << 16))
        self.norm = nn.BatchNorm1d(2)
        self.teacher = nn.Linear(20, 2).requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen = self.seen + x.mean()
        with torch.no_grad():
            self.teacher.weight.lerp_(self.layer.weight, 0.1)
        return self.norm(self.layer(x) + self.teacher(x)) * self.mask[0]


def test_buffers_sync_by_name_only_when_changed(tmp_path: Path) -> None:
    sent: list[int] = []

    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = seeded(Assigns)
        optimizer = torch.optim.SGD([*model.layer.parameters(), *model.norm.parameters()], lr=0.1)
        worker.distribute(model, optimizer)
        before = worker.session.exchanges[0].traffic[0]
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(torch.randn(8, 20) + worker.rank).square().mean().backward()
            optimizer.step()
        if worker.rank == 0:
            sent.append(worker.session.exchanges[0].traffic[0] - before)
        return {k: v.clone() for k, v in model.state_dict().items()}

    first, second = together(script, tmp_path)
    found = saved(tmp_path)
    assert first["seen"].abs().sum() > 0
    for name, tensor in first.items():
        assert torch.equal(second[name], tensor), name
        assert torch.equal(found[name], tensor), name
    assert sent[0] < 1 << 18, "the mask of 256 KiB travelled"


def test_buffers_come_from_lowest_remaining_rank(tmp_path: Path) -> None:
    def script(worker: Worker) -> torch.Tensor:
        model = seeded(lambda: nn.Sequential(nn.Linear(20, 4), nn.BatchNorm1d(4)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        worker.distribute(model, optimizer)
        for _ in range(3 if worker.rank == 0 else 60):
            model(torch.full((8, 20), float(worker.rank))).sum().backward()
            optimizer.step()
        return model[1].running_mean.clone()

    late = together(script, tmp_path)[1]
    expected = seeded(lambda: nn.Linear(20, 4))
    assert torch.allclose(late, expected(torch.ones(1, 20))[0], atol=0.05), "BatchNorm stood still"
    assert torch.equal(saved(tmp_path)["1.running_mean"], late)


def test_tensor_watcher_detects_writes_and_replacements() -> None:
    tensors = [torch.arange(1000.0), torch.ones(4, 5).t(), torch.zeros(3, dtype=torch.bfloat16), torch.tensor(5), None]
    watcher = TensorWatcher(lambda: tensors)
    assert watcher.changes().all == []
    tensors[2].data.fill_(float("nan"))  # type: ignore[union-attr]
    assert watcher.changes() == ([2], [])
    watcher.reset()
    assert watcher.changes().all == [], "NaN is what it was"
    tensors[0][501] = 1.0  # type: ignore[index]
    tensors[3] = torch.tensor(5)
    assert watcher.changes() == ([], [0, 3])
    watcher.reset()
    tensors[0].data[502] = 1.0  # type: ignore[union-attr]
    assert watcher.changes() == ([0], []), "once noticed, a tensor is compared whole"


@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous"])
def test_dtype_conversion_after_training_is_not_saved(tmp_path: Path, strategy: str) -> None:
    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = seeded(lambda: nn.Sequential(nn.Linear(20, 4), nn.BatchNorm1d(4)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        trained = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        model.half()
        return trained

    (trained,) = together(script, tmp_path, workers=1, strategy=strategy)
    found = saved(tmp_path)
    assert all(torch.equal(found[name], tensor) for name, tensor in trained.items())


def test_dtype_conversion_during_training_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        model.bfloat16()
        model(torch.ones(8, 20, dtype=torch.bfloat16)).sum().backward()
        optimizer.step()

    with pytest.raises(UsageError, match=r"0\.weight was float32 in paceline.distribute\(\) and is torch.bfloat16 now"):
        together(script, tmp_path, workers=1)


def test_finished_worker_does_not_overwrite_later_updates(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ended = threading.Event()

    def script(worker: Worker) -> dict[str, torch.Tensor]:
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        train(model, optimizer, nothing, worker.rank)
        if worker.rank == 0:
            model.load_state_dict({k: v * 0 + 7 for k, v in model.state_dict().items()})
            worker.session.leave()
            worker.session.leave = lambda: None  # `together` would leave a second time.
            ended.set()
        else:
            assert ended.wait(30)
            train(model, optimizer, nothing, worker.rank)
        return model.state_dict()

    trained = together(script, tmp_path, strategy="Asynchronous")[1]
    assert all(torch.equal(saved(tmp_path)[name], tensor) for name, tensor in trained.items())
    assert "worker-0's changes after its last step are not saved: other workers made more steps" in caplog.text


def test_frozen_weights_can_change_after_rank_0_finishes(tmp_path: Path) -> None:
    def script(worker: Worker) -> torch.Tensor:
        model = network()
        model[2].weight.requires_grad_(False)
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
        worker.distribute(model, optimizer)
        for step in range(3 if worker.rank == 0 else 6):
            optimizer.zero_grad()
            model(torch.ones(8, 20)).square().mean().backward()
            optimizer.step()
            with torch.no_grad():
                model[2].weight.fill_(step + 1.0)
        return model[2].weight.detach()

    together(script, tmp_path, workers=3)
    assert torch.equal(saved(tmp_path)["2.weight"], torch.full((2, 300), 6.0))


def test_full_comparison_detects_unsampled_write() -> None:
    tensor = torch.zeros(1000)
    watcher = TensorWatcher(lambda: [tensor])
    watcher.compare_whole([0])
    watcher.reset()
    tensor.data[503] = 1.0
    assert watcher.changes() == ([0], [])


@pytest.mark.parametrize("layout", ["plain", "transposed", "bfloat16"])
def test_first_write_to_one_element_through_data_is_kept(tmp_path: Path, layout: str) -> None:
    def script(worker: Worker) -> float:
        weight = torch.zeros(50, 50, dtype=torch.bfloat16 if layout == "bfloat16" else None)
        model = nn.ParameterList([nn.Parameter(weight.t() if layout == "transposed" else weight)])
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        worker.distribute(model, optimizer)
        for step in range(3):
            optimizer.zero_grad()
            model[0].sum().backward()
            optimizer.step()
            if step == 0:
                model[0].data[1, 1] = 10.0
        return model[0][1, 1].item()

    assert together(script, tmp_path) == [8.0, 8.0]
