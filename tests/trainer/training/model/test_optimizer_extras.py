"""An optimizer's state outside `optimizer.state` is saved through its state dict, or the optimizer is named."""

import pytest
import torch

from paceline.training.model import state_values
from paceline.training.model.optimizer_extras import OptimizerExtras, warn_if_lost_on_servers


class Hiding(torch.optim.Optimizer):
    def __init__(self, parameters):
        self.inner = torch.optim.Adam(parameters)
        super().__init__(self.inner.param_groups, {})

    def step(self):
        self.inner.step()


class Delegating(Hiding):
    def state_dict(self):
        return self.inner.state_dict()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)


class Nesting(Hiding):
    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])


class Sharing(Delegating):
    def __init__(self, parameters):
        super().__init__(parameters)
        self.state = self.inner.state


class WithFunction(Delegating):
    def state_dict(self):
        return super().state_dict() | {"schedule": print}


def build(kind):
    return kind([torch.nn.Parameter(torch.zeros(2))])


def update(optimizer, gradient):
    (group,) = optimizer.param_groups
    group["lr"] = abs(gradient)
    (weight,) = group["params"]
    weight.detach().zero_()
    weight.grad = torch.full((2,), gradient)
    optimizer.step()
    return weight.tolist()


@pytest.mark.parametrize("kind", [Delegating, Nesting])
def test_wrapper_resumes_and_still_follows_its_schedule(kind, caplog):
    saved = build(kind)
    extras = OptimizerExtras(saved)
    assert extras.exist()
    update(saved, 1.0)
    resumed = build(kind)
    OptimizerExtras(resumed).load(state_values.decode(state_values.encode(extras.capture())))
    assert update(resumed, -2.0) == update(saved, -2.0)
    assert not caplog.text


@pytest.mark.parametrize("kind", [torch.optim.Adam, Sharing])
def test_ordinary_state_is_not_saved_twice(kind, caplog):
    optimizer = build(kind)
    update(optimizer, 1.0)
    assert not OptimizerExtras(optimizer).exist()
    warn_if_lost_on_servers(optimizer)
    assert not caplog.text


@pytest.mark.parametrize(
    ("kind", "check", "reason"),
    [
        (Hiding, OptimizerExtras, "it wraps Adam"),
        (WithFunction, OptimizerExtras, "['schedule']"),
        (Delegating, warn_if_lost_on_servers, "use topology AllReduce"),
    ],
)
def test_optimizer_that_cannot_be_saved_is_named(kind, check, reason, caplog):
    check(build(kind))
    assert kind.__name__ in caplog.text
    assert reason in caplog.text
