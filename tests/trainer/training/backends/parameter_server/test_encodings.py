"""With `gradients.encoding`, fewer bytes travel both ways, and rounding errors do not accumulate."""

import math
import random
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from paceline_core.modes import MODES
from tests.support.inprocess import Cutting, Served, Trainee
from tests.support.runs import Run
from tests.support.seeds import chosen_seed
from tests.support.together import Worker, saved, together

pytestmark = pytest.mark.slow

SHARES = {"BFloat16": 0.5, "Int8": 0.26}
STEPS = 40
# Both encodings round 1.003 to 1 and Int8 rounds 0.003 to 0, so without error feedback every step errs the same way.
GRADIENT = torch.tensor([1.003, 0.003, -0.4, 0.0]).repeat(1025)
TOLERANCE = 0.005  # The rounding error of one step.
ENCODED_MODES = [name for name, mode in MODES.items() if not mode.ring and mode.knobs.local is None]
each_encoding = pytest.mark.parametrize("encoding", SHARES)


def descend(worker: Worker, before_step: Callable[[int, torch.Tensor], object] = lambda *_: None) -> torch.Tensor:
    """Make steps along a constant gradient, and return the worker's weights."""
    model = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros_like(GRADIENT))])
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    worker.distribute(model, optimizer)
    for step in range(STEPS):
        optimizer.zero_grad()
        (model[0] * GRADIENT).sum().backward()
        before_step(step, model[0])
        optimizer.step()
    return model[0].detach().clone()


def assert_near(found: torch.Tensor, expected: torch.Tensor) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=TOLERANCE)


@each_encoding
def test_encoding_shrinks_traffic_without_accumulating_error(tmp_path: Path, encoding: str) -> None:
    def script(worker: Worker) -> torch.Tensor:
        weights = descend(worker)
        for nbytes in worker.session.exchanges[0].traffic:
            assert nbytes < (SHARES[encoding] * STEPS + 3) * GRADIENT.nbytes
        return weights

    first, second = together(script, tmp_path, shards=2, gradients={"encoding": encoding})
    assert torch.equal(first, second)
    assert_near(saved(tmp_path)["0"], -STEPS * GRADIENT)
    assert_near(first, saved(tmp_path)["0"])


@each_encoding
def test_skipped_steps_and_resends_keep_residual_unchanged(tmp_path: Path, encoding: str) -> None:
    def disturb(step: int, weight: torch.Tensor) -> None:
        if step == 3:
            weight.grad = weight.grad.clone()  # The buckets are sent again.
        if step >= STEPS - 2:
            weight.grad[5] = math.nan

    def skip_last(step: int, weight: torch.Tensor) -> None:
        if step >= STEPS - 2:
            weight.grad = None

    for name, change in (("disturbed", disturb), ("plain", skip_last)):
        (tmp_path / name).mkdir()
        together(lambda w, change=change: descend(w, change), tmp_path / name, 1, gradients={"encoding": encoding})
    assert torch.equal(saved(tmp_path / "disturbed")["0"], saved(tmp_path / "plain")["0"])


def test_training_recovers_from_a_non_finite_gradient(tmp_path: Path) -> None:
    def overflow(step: int, weight: torch.Tensor) -> None:
        if step == 3:
            weight.grad[5] = math.inf

    together(lambda worker: descend(worker, overflow), tmp_path, gradients={"encoding": "Int8"})
    assert_near(saved(tmp_path)["0"], -(STEPS - 1) * GRADIENT)


def test_reported_nan_gradient_affects_only_its_weight(tmp_path: Path) -> None:
    def overflow(step: int, weight: torch.Tensor) -> None:
        if step == 3:
            weight.grad[5] = math.nan

    gradients = {"encoding": "Int8", "onNonFinite": "Report"}
    (weights,) = together(lambda worker: descend(worker, overflow), tmp_path, 1, gradients=gradients)
    assert weights.isnan().nonzero().tolist() == [[5]]


def test_parameters_changed_by_script_stay_exact(tmp_path: Path) -> None:
    def clamp(_: int, weight: torch.Tensor) -> None:
        weight.data.clamp_(-0.77, 0.77)

    first, _ = together(lambda worker: descend(worker, clamp), tmp_path, gradients={"encoding": "Int8"})
    assert torch.equal(first, saved(tmp_path)["0"])


@each_encoding
def test_encoding_leaves_other_dtypes_exact(tmp_path: Path, encoding: str) -> None:
    dtypes = (torch.float64, torch.float32, torch.bfloat16, torch.float32, torch.float16)

    def train(distribute: Callable[..., object]) -> list[torch.Tensor]:
        model = torch.nn.ParameterList([torch.nn.Parameter(torch.ones(201, dtype=dtype)) for dtype in dtypes])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        distribute(model, optimizer)
        for _ in range(3):
            optimizer.zero_grad()
            sum((each.abs() * torch.linspace(0, 1, 201)).sum() for each in model).backward()
            optimizer.step()
        return [each.detach() for each in model]

    (found,) = together(lambda worker: train(worker.distribute), tmp_path, 1, gradients={"encoding": encoding})
    for weights, expected in zip(found, train(lambda *_: None), strict=True):
        torch.testing.assert_close(weights, expected, rtol=0, atol=2e-4 if weights.dtype is torch.float32 else 0)


@pytest.mark.parametrize("strategy", ENCODED_MODES)
def test_every_strategy_converges_with_int8(tmp_path: Path, strategy: str) -> None:
    def script(worker: Worker) -> None:
        model = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros_like(GRADIENT))])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        worker.distribute(model, optimizer)
        for _ in range(STEPS):
            optimizer.zero_grad()
            ((model[0] - GRADIENT).square().sum() / 2).backward()
            optimizer.step()

    together(script, tmp_path, strategy=strategy, gradients={"encoding": "Int8"})
    assert_near(saved(tmp_path)["0"], GRADIENT)


def test_reconnects_apply_no_encoded_gradient_twice() -> None:
    gradients = {"encoding": "Int8"}
    served = Served(gradients=gradients)
    relay = Cutting(served.address, random.Random(chosen_seed()), cuts=8, most=60_000)
    try:
        trainee = Trainee(relay.address, gradients=gradients)
        weight = trainee.model[0].weight
        expected = weight.detach().clone().requires_grad_()
        reference = torch.optim.Adam([expected], lr=0.01)
        for _ in range(STEPS):
            weight.grad = torch.linspace(0.5, 1, weight.numel()).view_as(weight)
            expected.grad = weight.grad.clone()
            trainee.optimizer.step()
            reference.step()
        assert relay.done
        assert_near(trainee.weights()["0.weight"], expected.detach())
    finally:
        relay.close()
        served.stop()


ON_DEVICE = """
import torch, paceline
gradient = torch.linspace(-1, 1, 5000)
model = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(5000, device="sim"))])
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
for step in range(20):
    optimizer.zero_grad()
    (model[0] * gradient.to("sim")).sum().backward()
    optimizer.step()
assert (model[0].detach().cpu() + 20 * gradient).abs().max() < 0.01
"""


@pytest.mark.usefixtures("on_device")
def test_int8_encoding_trains_on_a_device(run: Run) -> None:
    outcome = run(ON_DEVICE, gradients={"encoding": "Int8", "bucketMib": 0.01})
    assert outcome.code == 0, outcome.output
