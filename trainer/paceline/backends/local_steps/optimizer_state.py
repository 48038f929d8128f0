"""Save and restore the state of a worker's own optimizer, which the servers never see."""

import logging
from collections.abc import Mapping
from typing import Any

import torch

from paceline.model import state_values

log = logging.getLogger("paceline")


def capture(optimizer: torch.optim.Optimizer) -> dict[str, Any] | None:
    """Return the state without copying its tensors, or None with a warning if it cannot be serialized."""
    state = {key: value for key, value in optimizer.state_dict().items() if key != "param_groups"}
    try:
        state_values.check(state)
    except TypeError as error:
        log.warning("the checkpoint omits this worker's optimizer state: state_dict()%s", error)
        return None
    return {"layout": _layout(optimizer), "state_dict": state}


def restore(optimizer: torch.optim.Optimizer, saved: Mapping[str, Any] | None) -> None:
    """Load the result of `capture`, and leave the optimizer's settings alone. Warn if there is nothing to load."""
    if saved is None:
        log.warning("this worker's optimizer starts empty, because its snapshot has no optimizer state")
        return
    if saved["layout"] != _layout(optimizer):
        log.warning(
            "this worker's optimizer starts empty, because the checkpoint's state is for %s, not for %s",
            saved["layout"],
            _layout(optimizer),
        )
        return
    groups = optimizer.param_groups
    state_dict = {**optimizer.state_dict(), **saved["state_dict"]}
    optimizer.state.clear()  # Loading would free the old state only after it has allocated the new one.
    optimizer.load_state_dict(state_dict)
    optimizer.param_groups = groups  # Loading copies the groups, to which the script may hold references.


def _layout(optimizer: torch.optim.Optimizer) -> str:
    sizes = [len(group["params"]) for group in optimizer.param_groups]
    return f"{type(optimizer).__qualname__} with parameter groups of sizes {sizes}"
