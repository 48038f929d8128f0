"""A resumed training detects a script that also loads its own checkpoint."""

from typing import Any

import pytest
import torch

from paceline.training.recovery.loaded_states import LoadedStates
from paceline_core.errors import UsageError


def new_optimizer(steps: int = 0) -> torch.optim.Optimizer:
    optimizer = torch.optim.Adam([torch.nn.Parameter(torch.ones(2))])
    for _ in range(steps):
        optimizer.param_groups[0]["params"][0].grad = torch.ones(2)
        optimizer.step()
    return optimizer


def initial_digests(steps: int) -> Any:
    loaded = LoadedStates()
    loaded.watch(new_optimizer(steps))
    return loaded.digests()


@pytest.mark.parametrize("first", [0, 3])
def test_reloading_initial_optimizer_state_is_allowed(first: int) -> None:
    loaded = LoadedStates()
    loaded.watch(new_optimizer(first))
    loaded.compare_with(initial_digests(first))
    assert loaded.digests() == initial_digests(first)


@pytest.mark.parametrize("first", [0, 3])
def test_loading_later_optimizer_state_is_refused(first: int) -> None:
    loaded = LoadedStates()
    loaded.watch(new_optimizer(5))
    with pytest.raises(UsageError, match="only if paceline"):
        loaded.compare_with(initial_digests(first))


def test_own_checkpoint_load_after_distribute_is_refused() -> None:
    loaded, optimizer = LoadedStates(), new_optimizer()
    loaded.watch(optimizer)
    loaded.compare_with(initial_digests(0))
    with loaded.restoring():
        optimizer.load_state_dict(new_optimizer(5).state_dict())
    with pytest.raises(UsageError, match="a checkpoint of its own"):
        optimizer.load_state_dict(new_optimizer(5).state_dict())
    loaded.stop_watching()
    optimizer.load_state_dict(new_optimizer(7).state_dict())
