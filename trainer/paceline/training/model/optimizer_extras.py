"""Save and load the parts of an optimizer's state_dict() beyond `optimizer.state`, as in a wrapping optimizer."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from paceline.base.terminal import script_warnings
from paceline.training.model import state_values
from paceline_core.modes import WITHOUT_SERVERS

INCOMPLETE = "checkpoints lack part of the state of the optimizer %s, so a resumed run may differ: %s"
HIDDEN = "it wraps {inner}; give it a state_dict() and a load_state_dict() that include that optimizer's"
NO_LOAD = "it has its own state_dict(); give it a load_state_dict() to match"
ON_SERVERS = f"parameter servers save only optimizer.state; keep all state there, or use topology {WITHOUT_SERVERS}"


class OptimizerExtras:
    """The extra state of one optimizer. The constructor warns if it cannot be saved."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._warn_once = script_warnings.WarnOnce()
        self._has_own_state_dict = _overrides(optimizer, "state_dict") or bool(_extras(optimizer))
        has_extras = bool(self.capture())
        if not self._has_own_state_dict and (inner := next(inner_optimizers(optimizer), None)):
            self._warn(HIDDEN.format(inner=type(inner).__qualname__))
        elif has_extras and _overrides(optimizer, "state_dict") and not _overrides(optimizer, "load_state_dict"):
            self._warn(NO_LOAD)

    def exist(self) -> bool:
        """Return True if `optimizer.state` is not the whole state, now or after the first step."""
        return self._has_own_state_dict and (any(inner_optimizers(self._optimizer)) or bool(self.capture()))

    def capture(self) -> dict[str, Any]:
        """Return the extra entries without copying their tensors, or none with a warning if they cannot be saved."""
        try:
            extras = _extras(self._optimizer) if self._has_own_state_dict else {}
            state_values.check(state_values.without_shards(extras))
        except Exception as error:  # This runs the script's code, and the rest of the checkpoint is still of use.
            self._warn(f"its state_dict() cannot be saved: {error}")
            return {}
        return extras

    def load(self, extras: Mapping[str, Any]) -> None:
        """Load the result of `capture` through the optimizer's load_state_dict(), and warn if that fails."""
        optimizer = self._optimizer
        before = [(each, each.param_groups) for each in (optimizer, *inner_optimizers(optimizer))]
        restored = {} if "state" in extras else dict(optimizer.state)
        try:
            optimizer.load_state_dict({**optimizer.state_dict(), **extras})
        except Exception as error:  # The script itself may never call it.
            self._warn(f"its load_state_dict() raised {error!r}")
        optimizer.state.update(restored)  # Loading converts these tensors to their parameters' dtype.
        for each, groups in before:  # Loading copies the groups, which a wrapper shares with its inner optimizers.
            for group, loaded in zip(groups, each.param_groups, strict=False):
                group.update(loaded)
            if "param_groups" in vars(each):
                each.param_groups = groups

    def _warn(self, reason: str) -> None:
        self._warn_once(INCOMPLETE, type(self._optimizer).__qualname__, reason)


def warn_if_lost_on_servers(optimizer: Optimizer) -> None:
    """Warn if the checkpoints of parameter servers would lack part of an optimizer's state."""
    if any(inner_optimizers(optimizer)) or _extras(optimizer):
        script_warnings.warn(INCOMPLETE, type(optimizer).__qualname__, ON_SERVERS)


def inner_optimizers(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yield the optimizers that this one wraps: those in its attributes that have a separate `state`."""
    for value in vars(optimizer).values():
        items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
        yield from (each for each in items if isinstance(each, Optimizer) and each.state is not optimizer.state)


def _overrides(optimizer: Optimizer, method: str) -> bool:
    return getattr(type(optimizer), method) is not getattr(Optimizer, method)


def _extras(optimizer: Optimizer) -> dict[str, Any]:
    """Return the entries of the state dict, without its settings, and without a `state` that is `optimizer.state`."""
    extras = {key: value for key, value in optimizer.state_dict().items() if key != "param_groups"}
    if _tensor_ids(extras.get("state")) <= _tensor_ids(optimizer.state):
        extras.pop("state", None)
    return extras


def _tensor_ids(state: Any) -> set[int]:
    return {id(value) for _, value in state_values.leaves(state) if isinstance(value, torch.Tensor)}
