"""Changes to gradients and optimizer settings between backward() and step() reach the servers."""

import warnings
from collections.abc import Callable
from pathlib import Path

import numpy
import pytest
import torch

from paceline_core.errors import UsageError
from tests.support.together import Worker, together

ODD = 101  # An element that change detection does not sample.


def masks(weight: torch.Tensor) -> None:
    """Zero the gradient, as pruning does."""
    assert weight.grad is not None
    weight.grad.data = weight.grad.data * 0


def clamps(weight: torch.Tensor) -> None:
    assert weight.grad is not None
    weight.grad.data.clamp_(-1, 1)


def turns(weight: torch.Tensor) -> None:
    """Flip two signs, which a weak checksum would miss."""
    assert weight.grad is not None
    weight.grad.data[100, ODD : ODD + 2] *= -1


@pytest.mark.parametrize("overlap", [True, False])
@pytest.mark.parametrize("change", [masks, clamps, turns])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_gradient_writes_through_data_reach_servers(
    tmp_path: Path, change: Callable[[torch.Tensor], None], overlap: bool, dtype: torch.dtype
) -> None:
    def train(distribute: Callable[..., object]) -> torch.Tensor:
        model = torch.nn.Linear(512, 512, bias=False, dtype=dtype)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        distribute(model, optimizer)
        for _ in range(3):
            optimizer.zero_grad()
            (model.weight.sum() * 1e-3 + 1000 * model.weight[100, ODD]).backward()
            change(model.weight)
            optimizer.step()
        return model.weight.detach().clone()

    found = together(lambda worker: train(worker.distribute), tmp_path, gradients={"bucketMib": 4, "overlap": overlap})
    expected = train(lambda *_: None)
    assert all(torch.equal(each, expected) for each in found)


@pytest.mark.parametrize(
    ("strategy", "workers", "is_said"),
    [
        ("Synchronous", 2, True),
        ("Synchronous", 1, False),
        ("Asynchronous", 2, False),
    ],
)
def test_clipping_warns_only_when_gradients_are_averaged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, strategy: str, workers: int, is_said: bool
) -> None:
    def script(worker: Worker) -> None:
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        worker.distribute(model, optimizer)
        model(torch.ones(2, 4)).sum().backward()
        model.weight.grad.clamp_(-0.1, 0.1)
        optimizer.step()

    together(script, tmp_path, workers, strategy=strategy)
    assert ("before averaging" in caplog.text) is is_said


def test_numpy_learning_rate_and_state_reads_work(tmp_path: Path) -> None:
    def train(distribute: Callable[..., object]) -> torch.Tensor:
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=numpy.float32(0.1))  # type: ignore[arg-type]
        distribute(model, optimizer)
        for rate in numpy.linspace(0.1, 0.01, 5, dtype=numpy.float32):
            optimizer.param_groups[0]["lr"] = rate
            optimizer.zero_grad()
            model(torch.ones(2, 4)).square().mean().backward()
            optimizer.step()
            assert "momentum_buffer" not in optimizer.state[model.weight]
        return model.weight.detach().clone()

    found = together(lambda worker: train(worker.distribute), tmp_path)
    torch.testing.assert_close(found[0], train(lambda *_: None))


def test_duplicate_optimizer_parameter_is_refused(tmp_path: Path) -> None:
    def script(worker: Worker) -> None:
        model = torch.nn.Linear(4, 1, bias=False)
        with warnings.catch_warnings(action="ignore"):  # torch's own
            optimizer = torch.optim.SGD([*model.parameters(), model.weight], lr=0.1)
        worker.distribute(model, optimizer)

    with pytest.raises(UsageError, match="weight is given to the optimizer twice"):
        together(script, tmp_path, 1)
