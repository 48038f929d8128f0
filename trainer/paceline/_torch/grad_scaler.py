"""Cooperate with torch's GradScaler, so that all workers skip the same updates and keep the same scale.

During its step, an optimizer that declares `_step_supports_amp_scaling` gets two attributes from the scaler:
`grad_scale` (None if the script has unscaled the gradients) and `found_inf`. It gets no reference to the scaler itself,
which is therefore looked up on the stack.
"""

from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler

from paceline._torch import compat
from paceline._torch.introspection import callers


def scaling(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the fields of a COMMIT that describe loss scaling: `found_inf`, and the factor `unscale`."""
    found_inf = getattr(optimizer, "found_inf", None)
    if found_inf is None:
        return {}
    fields: dict[str, Any] = {"found_inf": bool(found_inf.item())}
    scale = getattr(optimizer, "grad_scale", None)
    return fields if scale is None else fields | {"unscale": 1.0 / float(scale)}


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


def _step_variables(optimizer: torch.optim.Optimizer) -> dict[str, Any] | None:
    steps = (frame.f_locals for frame in callers() if frame.f_code is GradScaler.step.__code__)
    return next((variables for variables in steps if variables.get("optimizer") is optimizer), None)
