"""Hook torch's GradScaler, to recover the unscaled loss without synchronizing with the device."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import ref

import torch

from paceline.base._torch import compat
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import entry_points
from paceline_core.backports import zip

SCALER = "torch.amp:GradScaler" if hasattr(torch.amp, "GradScaler") else "torch.cuda.amp:GradScaler"
FSDP_MODULE = "torch.distributed.fsdp.sharded_grad_scaler"  # Its scaler has methods of its own, and is slow to import.
MAX_CALLS = 16


class _ScaleCall(NamedTuple):
    """A call of `scale` whose result has not been backpropagated."""

    result: Callable[[], Any]  # A weak reference, which keeps no graph alive.
    loss: torch.Tensor | None
    factor: torch.Tensor | None  # The scaler changes it in place, after the step.


class LossScaling:
    """An observer of every GradScaler in the process.

    It calls `updated` on each `scaler.update()`, whether or not the optimizer's step was skipped.
    """

    def __init__(self, updated: Callable[[], None]) -> None:
        self._updated = updated
        self._calls = deque[_ScaleCall](maxlen=MAX_CALLS)
        self._observes_fsdp = False
        self._observe(SCALER)

    def may_have_missed_a_call(self) -> bool:
        """Start observing FSDP's scaler if the script has just imported it, and return True in that case."""
        if self._observes_fsdp or FSDP_MODULE not in sys.modules:
            return False
        self._observes_fsdp = True
        self._observe(f"{FSDP_MODULE}:ShardedGradScaler")
        return True

    @property
    def is_in_use(self) -> bool:
        """Return True if a loss has been scaled but not yet backpropagated."""
        return bool(self._calls)

    def unscaled(self, root: torch.Tensor) -> torch.Tensor | None:
        """Return the tensor that is being backpropagated, without the scaler's factor, or None if that is unknown."""
        for index, call in enumerate(self._calls):
            if call.result() is root:
                del self._calls[index]
                return call.loss
        if not self._calls:
            return root.detach()
        factor = self._calls[-1].factor  # The script has divided the scaled loss, or added several.
        self._calls.clear()
        return None if factor is None or factor.device != root.device else root.detach() / factor

    def _observe(self, scaler: str) -> None:
        entry_points.observe(f"{scaler}.scale", self._scale_called)
        entry_points.observe(f"{scaler}.update", self._update_called)

    @fail_safe("the loss scale")
    def _scale_called(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> entry_points.AfterCall | None:
        scaler, loss, *_ = *arguments, keywords.get("outputs")
        return partial(self._scaled, scaler, loss) if scaler.is_enabled() else None

    @fail_safe("the loss scale")
    def _scaled(self, scaler: Any, loss: Any, result: Any) -> None:
        factor = compat.attribute(scaler, "_scale", "a scaled loss may not be shown", None)
        if isinstance(result, torch.Tensor):
            self._calls.append(_ScaleCall(ref(result), loss.detach(), factor))
        elif isinstance(result, (list, tuple)):
            for each, scaled in zip(loss, result, strict=True):
                self._scaled(scaler, each, scaled)

    @fail_safe("the loss scale")
    def _update_called(self, arguments: tuple[Any, ...], _: Any) -> None:
        self._calls.clear()
        if arguments[0].is_enabled():
            self._updated()
