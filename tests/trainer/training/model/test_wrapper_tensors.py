"""Tensor subclasses without memory of their own are saved and restored, or named."""

from functools import partial

import pytest
import torch
from torch import nn

from paceline.training.backends.all_reduce import group_checkpoint
from paceline.training.checkpoint.weights import save
from paceline.training.model import state_values, wrapper_checks
from paceline.training.model.description import describe
from paceline_core.errors import UsageError
from tests.support.trainer.saving import equal, weights
from tests.support.wrapper_tensors import Wrapped, quantized


def build(value=1):
    model = nn.ParameterDict({"weight": nn.Parameter(Wrapped(torch.ones(3) * value)), "base": quantized(value)})
    model["tied"] = model.base
    return model, torch.optim.SGD([model.weight], lr=0.1, momentum=0.9)


def train(value, worker):
    model, optimizer = build(value + worker.rank)
    worker.distribute(model, optimizer)
    for _ in range(worker.session.exchanges[0].number, 5):
        optimizer.zero_grad()
        (model.weight * model.base.inner * model.base.scale).square().sum().backward()
        optimizer.step()


def test_wrappers_resume_on_servers(tmp_path):
    (expected,) = weights(tmp_path / "first", partial(train, 1), checkpoint={"everySteps": 3})
    assert expected.keys() == {"weight", "base.inner", "base.scale", "tied.inner", "tied.scale"}
    checkpoint = tmp_path / "first/checkpoints/step-000000003"
    (resumed,) = weights(tmp_path / "resumed", partial(train, 5), resume=str(checkpoint))
    assert equal(resumed, expected)


def test_ring_checkpoints_the_inner_tensors():
    model, optimizer = build()
    assert group_checkpoint.untrained(model, describe(model, optimizer))["base.inner"] is model.base.inner


@pytest.mark.parametrize(("has_checkpoints", "has_servers"), [(True, False), (False, True)])
def test_quantized_weight_in_the_optimizer_is_refused(has_checkpoints, has_servers):
    model, optimizer = build()
    wrapper_checks.check(model, optimizer, has_checkpoints, has_servers)
    with pytest.raises(UsageError, match=r"base is a wrapper tensor \(Quantized\)"):
        wrapper_checks.check(model, torch.optim.SGD(model.parameters()), has_checkpoints, has_servers)


@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_low_bit_optimizer_is_named_with_checkpoints(caplog, has_checkpoints):
    model, optimizer = build()
    optimizer._subclass_zeros = quantized
    wrapper_checks.check(model, optimizer, has_checkpoints, has_servers=False)
    assert ("every checkpoint fails" in caplog.text) == has_checkpoints


def test_writers_never_read_a_wrappers_address(tmp_path):
    for write in (state_values.encode, lambda tensors: save(tensors, tmp_path / "weights.safetensors")):
        write({"weight": Wrapped(torch.ones(3))})
        with pytest.raises(TypeError, match=r"wrapper tensor \(Quantized\)"):
            write({"weight": quantized()})
