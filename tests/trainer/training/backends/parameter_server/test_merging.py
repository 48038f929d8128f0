"""The outer optimizer's momentum gain and clipping, and changes that miss their update."""

from types import SimpleNamespace

import pytest
import torch

from paceline.training.backends.parameter_server.local_steps.exchange import outer_optimizer
from paceline.training.backends.parameter_server.server.merging import Merging, gain
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.model.description import describe
from paceline_core.knobs import LocalRounds

PLAIN = LocalRounds(10, 1.0, 0.0, nesterov=False, by_samples=True, grace=None, updates=None)


@pytest.mark.parametrize("nesterov", [False, True])
def test_momentum_gain_matches_sgd_displacement(nesterov: bool) -> None:
    local = LocalRounds(10, 0.7, 0.9, nesterov, by_samples=True, grace=None, updates=None)
    weights = torch.nn.Parameter(torch.zeros(50, dtype=torch.float64))
    outer = torch.optim.SGD([weights], lr=0.7, momentum=0.9, nesterov=nesterov)
    torch.manual_seed(1)
    common = torch.randn(50, dtype=torch.float64)
    for _ in range(3):
        change = common + torch.randn(50, dtype=torch.float64)
        momentum = outer.state.get(weights, {}).get("momentum_buffer")
        correlation = 0.0 if momentum is None else float(momentum @ change / (change @ change))
        weights.grad, before = change.clone(), weights.detach().clone()
        outer.step()
        moved = (before - weights.detach()) @ change / (change @ change)
        assert gain(local, correlation) == pytest.approx(float(moved))


def test_merged_buffers_are_excluded_from_clipping() -> None:
    model = torch.nn.BatchNorm1d(3)
    signature = describe(model, outer_optimizer(PLAIN, list(model.parameters()), [model.running_var]))
    shard = Shard(signature, 0, 1, 1 << 20)
    shard.exempt_from_clipping({2})
    for leaf in shard.leaves[0]:
        leaf.grad = torch.ones(3)
    assert shard.squares() == pytest.approx(6)
    before = [leaf.detach().clone() for leaf in shard.leaves[0]]
    shard.step(0, signature.settings, 1.0, scale=0.5)
    moved = sorted(float((was - leaf.detach())[0]) for was, leaf in zip(before, shard.leaves[0], strict=True))
    assert moved == [0.5, 0.5, 1.0]


def test_late_change_counts_in_one_update_only() -> None:
    model = torch.nn.Linear(1, 1, bias=False)
    shard = Shard(describe(model, outer_optimizer(PLAIN, list(model.parameters()), [])), 0, 1, 1 << 20)
    shard.received = lambda worker, index: SimpleNamespace(slices=[torch.zeros(1)])
    shard.gradients = lambda worker: [SimpleNamespace(slices=[torch.full((1,), 2.0)])]
    push = SimpleNamespace(weight=1.0, version=0, absent=())
    merging = Merging(shard, PLAIN)
    for version in range(2):
        merging.postpone(1, push)
        merging.average(0, {0: push}, version)
        assert shard.leaves[0][0].grad.item() == 1.0
        merging.updated(1.0)
