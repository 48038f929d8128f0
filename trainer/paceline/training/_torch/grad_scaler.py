"""Cooperate with torch's GradScaler, so that all workers skip the same updates and keep the same scale.

During its step, an optimizer that declares `_step_supports_amp_scaling` gets two attributes from the scaler:
`grad_scale` (None if the script has unscaled the gradients) and `found_inf`. It gets no reference to the scaler itself,
which is therefore looked up on the stack.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch.amp.grad_scaler import GradScaler

from paceline.base._torch import compat
from paceline.base._torch.device import Readback
from paceline.base._torch.introspection import callers


class Scaling(NamedTuple):
    """A step's loss scaling: whether the scaler found an infinite gradient, and the factor that undoes its scale."""

    found_inf: bool = False
    unscale: float = 1.0


def start_scaling(optimizer: torch.optim.Optimizer) -> Callable[[], Scaling]:
    """Start reading a step's loss scaling from the device, and return the function that waits for it."""
    found_inf = getattr(optimizer, "found_inf", None)
    if found_inf is None:
        return Scaling
    scale = getattr(optimizer, "grad_scale", None)
    readback = Readback(torch.stack([each.reshape(()) for each in (found_inf, scale) if each is not None]))

    def read() -> Scaling:
        values = readback.wait().tolist()
        return Scaling(bool(values[0]), 1.0 if scale is None else 1.0 / values[1])

    return read


def was_unscaled(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if the script has called `unscale_` on the GradScaler that is stepping this optimizer."""
    return getattr(optimizer, "found_inf", None) is not None and getattr(optimizer, "grad_scale", None) is None


def current_scale(optimizer: torch.optim.Optimizer) -> float | None:
    """Return the scale of the GradScaler that is stepping this optimizer, or None if there is none."""
    variables = _step_variables(optimizer)
    return float(variables["self"].get_scale()) if variables else None


def report_overflow(optimizer: torch.optim.Optimizer) -> None:
    """Make the GradScaler that is stepping this optimizer lower its scale, because another worker overflowed."""
    variables = _step_variables(optimizer)
    if variables is None:
        return
    flags = variables.get("optimizer_state", {}).get("found_inf_per_device")
    if flags is None:
        compat.warn_missing("GradScaler.step.optimizer_state", "the workers' loss scales may drift apart")
        return
    for flag in flags.values():
        flag.fill_(1.0)


def would_skip(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if the GradScaler that is stepping this optimizer would not have called it in a single process.

    It does call a fused optimizer, which handles an overflow itself.
    """
    if not hasattr(optimizer, "found_inf") or vars(optimizer).get("_step_supports_amp_scaling"):
        return False
    state = (_step_variables(optimizer) or {}).get("optimizer_state", {})
    return any(flag.item() for flag in state.get("found_inf_per_device", {}).values())


def _step_variables(optimizer: torch.optim.Optimizer) -> Mapping[str, Any] | None:
    steps = (frame.f_locals for frame in callers() if frame.f_code is GradScaler.step.__code__)
    return next((variables for variables in steps if variables.get("optimizer") is optimizer), None)
