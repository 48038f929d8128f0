"""What a process finds out about its own weights."""

import math

import pytest
import torch

from paceline.diagnosis.probe import weight_samples
from paceline.diagnosis.probe.weight_samples import WeightSamples


def train(samples: WeightSamples, after_step, dtype=torch.float32, steps=6) -> torch.optim.Optimizer:
    model = torch.nn.Sequential(torch.nn.Linear(300, 300), torch.nn.Linear(300, 2)).to(dtype)
    optimizer = torch.optim.SGD(model.parameters())
    samples.add_model(model)
    for step in range(1, steps + 1):
        samples.step_begins(optimizer, is_in_backward=False)
        samples.step_ended()
        after_step(step, model.requires_grad_(False))
    return optimizer


def nan_in(bad_step: int):
    return lambda step, model: step == bad_step and model[1].bias[1].fill_(math.nan)


def test_one_bad_element_is_found_with_its_step_and_name(monkeypatch) -> None:
    monkeypatch.setattr(weight_samples, "REST_FACTOR", 0)
    samples = WeightSamples()
    train(samples, nan_in(3))
    checks = samples.take()
    assert (checks.finite_step, checks.not_finite_step, checks.not_finite_name) == (2, 3, "1.bias")


@pytest.mark.parametrize("is_kept", [True, False], ids=["global", "local to a function"])
def test_last_step_is_checked_even_if_no_pass_is_due(monkeypatch, is_kept: bool) -> None:
    monkeypatch.setattr(weight_samples, "REST_FACTOR", 1e12)
    samples = WeightSamples()
    optimizer = train(samples, nan_in(6))
    assert samples.take().not_finite_step is None
    if not is_kept:
        del optimizer
    samples.script_ended()
    assert samples.take().not_finite_step == 6


@pytest.mark.parametrize(
    ("change", "dtype"),
    [
        (lambda step, model: model[0].weight.fill_(60_000), torch.float16),
        (lambda step, model: model[0].weight[0].fill_(-math.inf), torch.float32),
        (lambda step, model: model[0].bias.fill_(math.nan if step == 2 else 0), torch.bfloat16),
    ],
    ids=["sum above float16", "forbidden transitions", "rolled back"],
)
def test_healthy_weights_get_no_step(monkeypatch, change, dtype) -> None:
    monkeypatch.setattr(weight_samples, "REST_FACTOR", 0)
    samples = WeightSamples()
    train(samples, change, dtype)
    checks = samples.take()
    assert (checks.finite_step, checks.not_finite_step) == (6, None)
