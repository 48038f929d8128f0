"""Read each optimizer's loss and learning rate, without waiting for the device.

An optimizer's loss is the sum of the scalars that the script has backpropagated since any optimizer's previous step.
Passes whose gradients the script has cleared in between are left out, and so are those of a step that a GradScaler has
skipped. A loss that is backpropagated first in chunks and then as their total counts once. The training thread only
queues work on the device, and the thread that reports reads the results.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch.autograd.function import BackwardCFunction
from torch.optim import Optimizer

from paceline.base._torch import autograd, sharding
from paceline.base._torch import device as devices
from paceline.base._torch.device import Readback
from paceline.base._torch.fail_safe import fail_safe
from paceline.base.json_text import Number
from paceline.base.parameters import acting_optimizers
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis._torch.deepspeed_engine import EngineLoss
from paceline.diagnosis._torch.loss_scaling import LossScaling
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.records.reported_step import MAX_OPTIMIZERS, OptimizerStep
from paceline_core.backports import zip

CHUNKS_TOLERANCE = 1e-5  # A library adds up the chunks' losses in float32, in an order of its own.


class QueuedOptimizerStep(NamedTuple):
    """An optimizer's step, whose values may still be on their way from the device."""

    number: int
    loss: float | Readback | None
    rates: Sequence[float | Readback]

    def read(self) -> OptimizerStep:
        """Return the values, once the device has finished the step."""
        rate = max(map(float, self.rates), default=math.nan)
        loss = None if self.loss is None else Number(self.loss)
        return OptimizerStep(self.number, loss, rate if math.isfinite(rate) else None)


class StepLosses:
    """A recorder of each optimizer's loss and learning rate in one process. It holds optimizers only weakly.

    `passes` counts all backward passes, `passes_without_step` those since an optimizer's step, `skipped_steps` the
    latest steps that a GradScaler has skipped in a row, and `all_skipped_steps` all that it has skipped.
    """

    def __init__(self, clock: PhaseClock) -> None:
        self.passes = 0
        self.passes_without_step = 0
        self.skipped_steps = 0
        self.all_skipped_steps = 0
        self.has_scaler = False
        self.has_half_weights = False  # A library then scales the loss itself, by a factor that is not known here.
        self.is_hidden = False  # The script's framework overwrites a loss before it is backpropagated.
        self._clock = clock
        self._engine = EngineLoss()
        self._factor = 1.0  # It makes the mean of the workers' losses the job's loss.
        self._scaling = LossScaling(self._scaler_updated)
        self._numbers = WeakKeyDictionary[Optimizer, int]()
        self._steps: dict[int, QueuedOptimizerStep] = {}
        self._total: float | torch.Tensor | None = None
        self._before_chunks: float | torch.Tensor = 0.0  # `_total` after the last total of chunks.
        self._terms = 0
        self._is_unknown = False  # One of the passes had no scalar.
        self._was_scaled = False
        self._has_passes = False
        self._clock_step = 0
        self._with_gradient: torch.Tensor | None = None  # A parameter that had one after the latest pass.

    def observe(self) -> None:
        """Install a hook that calls `backward_begins` and `backward_ended` around each backward pass.

        An observer that replaces the hook later must call those two methods itself.
        """

        def begin(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> entry_points.AfterCall | None:
            if autograd.is_in_backward() or not self._clock.is_training_thread():
                return None
            self.backward_begins(arguments, keywords)
            return self.backward_ended

        entry_points.observe_backward(begin)

    @fail_safe("the loss scale")
    def add_model(self, module: torch.nn.Module) -> None:
        """Find out how the framework around a script's model scales its loss."""
        self._engine.observe(module)
        self._factor = sharding.fsdp_factor(module)

    @fail_safe("the loss")
    def backward_begins(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
        """Add the loss of an outermost backward pass, given the arguments of the autograd engine."""
        was_scaled = self._scaling.is_in_use
        is_readable = all(map(_is_readable, (*arguments[0], *arguments[1])))
        losses = [self._scaling.unscaled(root) for root in arguments[0]] if is_readable else []
        divisor = self._engine.divisor
        if losses and self._engine.given is not None:
            loss, divisor = self._engine.given
            losses = [loss.detach()]
        if not keywords.get("accumulate_grad", True):  # torch.autograd.grad leaves the gradients alone.
            return
        if self.were_gradients_cleared() or self._clock_step != self._clock.steps:
            self._discard()
        self._clock_step = self._clock.steps
        self.passes += 1
        self.passes_without_step += 1
        self._has_passes = True
        self._was_scaled |= was_scaled or self._engine.given is not None
        self.has_scaler |= was_scaled
        self._is_unknown |= self._scaling.may_have_missed_a_call() or not losses
        for unscaled, factor, root in zip(losses, arguments[1], arguments[0], strict=False):
            self._add(unscaled, factor, self._factor / divisor, isinstance(root.grad_fn, BackwardCFunction))

    @fail_safe("the loss")
    def backward_ended(self, _: Any = None) -> None:
        """Remember one parameter that has a gradient, to detect a `zero_grad()` before the next step."""
        if self._with_gradient is None:
            self._with_gradient = with_gradient(self._numbers)

    def were_gradients_cleared(self) -> bool:
        """Return True if the script has cleared gradients that no step has used."""
        return self._with_gradient is not None and gradient_of(self._with_gradient) is None

    @fail_safe("the loss")
    def optimizer_stepped(self, optimizer: Optimizer, ends_step: bool = True) -> None:
        """Record an optimizer's step, with its learning rates and the loss summed since the previous step.

        If it `ends_step`, the values need no events of their own, because they are read after the step's last one.
        """
        queued = partial(_queued, awaited=self._clock.device if ends_step else None)
        number = self._numbers.get(optimizer) or self._number(optimizer)
        is_known = not (self._is_unknown or self.is_hidden) and (self._was_scaled or not self.has_half_weights)
        total = self._total if is_known else None
        if number <= MAX_OPTIMIZERS and (total is not None or number not in self._steps):
            rates = [queued(group.get("lr")) for each in acting_optimizers(optimizer) for group in each.param_groups]
            known = [rate for rate in rates if rate is not None]
            self._steps[number] = QueuedOptimizerStep(number, queued(total), known if known == rates else ())
        self._discard()
        self.passes_without_step = 0
        self.skipped_steps = 0

    def take(self) -> list[QueuedOptimizerStep]:
        """Return each optimizer's latest step since the previous call."""
        steps = list(self._steps.values())
        self._steps.clear()
        return steps

    def _add(self, loss: torch.Tensor | None, factor: torch.Tensor, scale: float, is_custom: bool) -> None:
        """Add a loss, multiplied by the gradient passed to backward(), which is 1 by default, and by `scale`.

        Only a custom autograd.Function can lead from a total of chunks to the gradients that they have left.
        """
        if loss is None:
            self._is_unknown = True
            return
        if type(loss) is not torch.Tensor or type(factor) is not torch.Tensor or factor.requires_grad:
            loss = sharding.local(loss).as_subclass(torch.Tensor)
            factor = sharding.local(factor).as_subclass(torch.Tensor)
        value: Any = loss.item() * factor.item() if loss.is_cpu else (loss.float() * factor).reshape(())
        value = value if scale == 1 else value * scale
        self._terms += 1
        if isinstance(self._total, torch.Tensor) and not loss.is_cpu and self._total.device != loss.device:
            self._is_unknown = True
        elif self._total is None:
            self._total = value
        elif is_custom and self._terms > 2:
            # Arithmetic instead of a branch, because the values may be on the device.
            is_total = abs(self._total - self._before_chunks - value) <= CHUNKS_TOLERANCE * abs(value)
            self._total = self._total + value - value * is_total
            self._before_chunks = self._before_chunks + value * is_total
        else:
            self._total = self._total + value

    def _number(self, optimizer: Optimizer) -> int:
        """Assign a number to a new optimizer, which identifies its loss curve.

        It reuses the number of an optimizer with the same first parameter, or else the lowest unused number.
        """
        first = _first_parameter(optimizer)
        same = (number for other, number in self._numbers.items() if _first_parameter(other) is first)
        free = set(range(1, MAX_OPTIMIZERS + 1)).difference(self._numbers.values())
        self._numbers[optimizer] = next(same, None) or min(free, default=MAX_OPTIMIZERS + 1)
        return self._numbers[optimizer]

    def _scaler_updated(self) -> None:
        self.skipped_steps += self._has_passes
        self.all_skipped_steps += self._has_passes
        self._discard()

    def _discard(self) -> None:
        self._total = None
        self._before_chunks = 0.0
        self._terms = 0
        self._is_unknown = False
        self._was_scaled = False
        self._has_passes = False
        self._with_gradient = None


def gradient_of(parameter: torch.Tensor) -> torch.Tensor | None:
    """Return a parameter's gradient, or None. Megatron's precision-aware optimizer has its own attribute for it."""
    gradient = parameter.grad if parameter.is_leaf or parameter.retains_grad else None
    return getattr(parameter, "decoupled_grad", None) if gradient is None else gradient


def with_gradient(optimizers: Iterable[Optimizer]) -> torch.Tensor | None:
    """Return the first of these optimizers' parameters that has a gradient, or None."""
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if gradient_of(parameter) is not None:
                    found: torch.Tensor = parameter
                    return found
    return None


def _first_parameter(optimizer: Optimizer) -> torch.Tensor | None:
    return next((each for group in optimizer.param_groups for each in group["params"]), None)


def _is_readable(value: Any) -> bool:
    """Return True for a floating-point scalar tensor that is not sharded and can be read without blocking."""
    if not isinstance(value, torch.Tensor) or value.numel() != 1 or not value.is_floating_point():
        return False
    is_whole = type(value) is torch.Tensor or all(
        placement.is_replicate() for placement in getattr(value, "placements", ())
    )
    return is_whole and (value.is_cpu or (devices.has_streams(value.device) and not devices.is_capturing(value.device)))


def _queued(value: Any, awaited: torch.device | None) -> float | Readback | None:
    """Return a scalar as a float, or as a `Readback` if it is on a device. Return None for other values."""
    if isinstance(value, (int, float)):
        return float(value)
    if not _is_readable(value):
        return None
    return float(value.item()) if value.is_cpu else Readback(value, has_event=value.device != awaited)
