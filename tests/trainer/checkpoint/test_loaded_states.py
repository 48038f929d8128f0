"""A script with checkpoints of its own, in a training that goes on from its checkpoint."""

from typing import Any

import pytest
import torch

from paceline.recovery.loaded_states import LoadedStates
from paceline_core.errors import UsageError


def an_optimizer(steps: int = 0) -> torch.optim.Optimizer:
    optimizer = torch.optim.Adam([torch.nn.Parameter(torch.ones(2))])
    for _ in range(steps):
        optimizer.param_groups[0]["params"][0].grad = torch.ones(2)
        optimizer.step()
    return optimizer


def begun(steps: int) -> Any:
    loaded = LoadedStates()
    loaded.watch(an_optimizer(steps))
    return loaded.digests()


@pytest.mark.parametrize("first", [0, 3])
def test_what_the_training_began_with_may_be_loaded_again(first: int) -> None:
    loaded = LoadedStates()
    loaded.watch(an_optimizer(first))
    loaded.compare_with(begun(first))
    assert loaded.digests() == begun(first)


@pytest.mark.parametrize("first", [0, 3])
def test_a_state_of_a_later_step_is_a_checkpoint_of_the_script(first: int) -> None:
    loaded = LoadedStates()
    loaded.watch(an_optimizer(5))
    with pytest.raises(UsageError, match="only if paceline"):
        loaded.compare_with(begun(first))


def test_it_may_be_loaded_after_the_model_was_distributed() -> None:
    loaded, optimizer = LoadedStates(), an_optimizer()
    loaded.watch(optimizer)
    loaded.compare_with(begun(0))
    with loaded.restoring():
        optimizer.load_state_dict(an_optimizer(5).state_dict())
    with pytest.raises(UsageError, match="a checkpoint of its own"):
        optimizer.load_state_dict(an_optimizer(5).state_dict())
    loaded.stop_watching()
    optimizer.load_state_dict(an_optimizer(7).state_dict())
