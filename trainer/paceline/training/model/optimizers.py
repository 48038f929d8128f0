"""The optimizers that a parameter server can rebuild from their settings.

Custom optimizers are imported from an allowlist, because unpickling one would run whatever a worker sends. Servers
use no fused kernels, because fused AdamW rounds differently from the default one.
"""

import importlib
import inspect
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy
import torch
from torch import optim

from paceline.training.model.row_updates import ONLY_FOR_TABLES
from paceline_core.errors import UsageError
from paceline_core.modes import WITHOUT_SERVERS

# Only element-wise optimizers give the same result on slices of a tensor as on the whole tensor.
OPTIMIZERS: Mapping[str, type[optim.Optimizer]] = {
    c.__name__: c
    for c in (
        optim.SGD,
        optim.Adam,
        optim.AdamW,
        optim.Adagrad,
        optim.RMSprop,
        optim.Adadelta,
        optim.Adamax,
        optim.NAdam,
        optim.RAdam,
        optim.ASGD,
        optim.Rprop,
    )
}
MAX_VALUES = 16  # Per list option.
MAX_CHARACTERS = 200  # Per string option.
PLAIN = (float, int, bool, type(None))
DEVICE_ONLY = {"capturable", "fused"}  # These select kernels on the worker's device; the server uses the default ones.


def check(optimizer: optim.Optimizer, allowed: Sequence[str] = ()) -> None:
    """Raise UsageError, with a suggested fix, if the server cannot rebuild this optimizer."""
    name = name_of(optimizer)
    if not (name in OPTIMIZERS or name in ONLY_FOR_TABLES or (name in allowed and not _is_torchs(name))):
        hint = (
            "; an element-wise optimizer in a module that the servers can import can be allowed with "
            f"`parameterServer: {{optimizers: [{name}]}}`"
        )
        raise UsageError(
            f"{type(optimizer).__module__}.{type(optimizer).__name__} cannot run on a parameter server, which "
            f"supports torch.optim's {', '.join(OPTIMIZERS)}: use one of these, or topology {WITHOUT_SERVERS}, which "
            f"supports any optimizer{'' if _is_torchs(name) else hint}"
        )
    if any(group.get("differentiable") for group in optimizer.param_groups):
        raise UsageError(f"differentiable=True cannot run on a parameter server: remove it, or use {WITHOUT_SERVERS}")


def _is_torchs(name: str) -> bool:
    """Return True for a class in torch.optim. Those that are not in OPTIMIZERS are not element-wise."""
    return name.startswith("torch.optim.")


def name_of(optimizer: optim.Optimizer) -> str:
    """Return the name that a server builds from: the class name if it is in OPTIMIZERS, otherwise `module:Class`."""
    kind = type(optimizer)
    if OPTIMIZERS.get(kind.__name__) is kind:
        return kind.__name__
    module = kind.__module__
    if module == "__main__":  # The servers import the script by its file name.
        module = Path(getattr(sys.modules["__main__"], "__file__", None) or "__main__").stem
    return f"{module}:{kind.__qualname__}"


def has_state(optimizer: optim.Optimizer) -> bool:
    """Return True if the optimizer has made a step, or has loaded the state of one that had."""
    return any(map(has_stepped, optimizer.state.values()))


def has_stepped(state: Mapping[str, Any] | None) -> bool:
    """Return True if one parameter's state is the result of a step."""
    # Adagrad has its state from the start, with step 0; the others have none before their first step.
    return bool(state and state.get("step", 1) > 0)


def settings(optimizer: optim.Optimizer) -> tuple[dict[str, Any], ...]:
    """Return the optimizer's own options for each parameter group, as plain values that the server can rebuild from."""
    return tuple(
        {key: _plain(group[key]) for key in optimizer.defaults if key in group and key not in DEVICE_ONLY}
        for group in optimizer.param_groups
    )


def same_options(now: Sequence[Mapping[str, Any]], agreed: Sequence[Mapping[str, Any]]) -> bool:
    """Return True if both settings have the same groups and option names, and `now` has only plain values."""
    return len(now) == len(agreed) and all(
        mine.keys() == known.keys() and all(map(_is_plain, mine.values()))
        for mine, known in zip(now, agreed, strict=True)
    )


def _is_plain(value: Any, nested: bool = False) -> bool:
    """Return True for a valid option value: None, a bool, a short string, a finite number, or a short list of these."""
    if isinstance(value, list | tuple):
        return not nested and len(value) <= MAX_VALUES and all(_is_plain(v, nested=True) for v in value)
    if isinstance(value, int | float):
        return abs(value) <= sys.float_info.max  # False for infinity and NaN.
    return value is None or (isinstance(value, str) and len(value) <= MAX_CHARACTERS)


def build(name: str, groups: Sequence[dict[str, Any]], allowed: Sequence[str] = ()) -> optim.Optimizer:
    """Build the optimizer `name` on these groups. Raises UsageError if it is in neither OPTIMIZERS nor `allowed`."""
    if name not in OPTIMIZERS and (name not in allowed or _is_torchs(name)):
        raise UsageError(
            f"optimizer {name} is neither one of {', '.join(OPTIMIZERS)} nor in parameterServer.optimizers"
        )
    kind: Any = OPTIMIZERS.get(name) or _imported(name)
    # Some optimizers, such as Adagrad, read options from the constructor instead of the groups.
    known = inspect.signature(kind).parameters
    options = {key: value for key, value in groups[0].items() if key in known and key != "params"}
    built: optim.Optimizer = kind(list(groups), **options)
    return built


def _imported(name: str) -> Any:
    module, _, kind = name.partition(":")
    try:
        optimizer_class = getattr(importlib.import_module(module), kind)
    except (ImportError, AttributeError) as error:
        raise UsageError(f"the server cannot import optimizer {name}: {error}; is it in the servers' image?") from error
    if not (isinstance(optimizer_class, type) and issubclass(optimizer_class, optim.Optimizer)):
        raise UsageError(f"{name} is not a torch.optim.Optimizer")
    return optimizer_class


def _plain(value: Any) -> Any:
    if type(value) in PLAIN:
        return value
    if isinstance(value, torch.Tensor | numpy.generic):
        return value.item()
    if isinstance(value, tuple | list):
        return [_plain(v) for v in value]
    return value if isinstance(value, int | float | str) else repr(value)
