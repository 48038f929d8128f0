"""States of what a script holds beside its model: of its own objects, and the settings of its optimizers."""

import copy
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch


def placed(held: Any, now: Any) -> Any:
    """A state with its tensors on the devices where the object has them now, as torch.load() would give them."""
    if isinstance(held, torch.Tensor):
        return held.to(now.device) if isinstance(now, torch.Tensor) else held
    if isinstance(held, dict) and isinstance(now, Mapping):
        found = copy.copy(held)  # of the same kind, as an OrderedDict
        for key, value in held.items():
            found[key] = placed(value, now.get(key))
        return found
    if type(held) in (list, tuple) and isinstance(now, list | tuple) and len(now) == len(held):
        return type(held)(placed(*both) for both in zip(held, now, strict=True))
    return held


def group_settings(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    """Of each parameter group: the learning rate, for one, which schedulers and scripts change."""
    return [{key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups]


def set_groups(optimizer: torch.optim.Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Set what `group_settings` gave."""
    for group, held in zip(optimizer.param_groups, groups, strict=False):
        for key, value in held.items():
            if isinstance(group.get(key), torch.Tensor):
                group[key].copy_(value)  # schedulers hold the tensor
            else:
                group[key] = value


def has_tensor(value: Any) -> bool:
    """Whether a state has one anywhere."""
    if isinstance(value, Mapping):
        return any(map(has_tensor, value.values()))
    return isinstance(value, torch.Tensor) or (isinstance(value, list | tuple | deque) and any(map(has_tensor, value)))
