"""Time the forward and backward phases of a step with hooks on a model that was passed to paceline.distribute()."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from paceline.base._torch import autograd
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.module_hooks import observe
from paceline.diagnosis.probe.device_timeline import DeviceTimeline
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.input_checksums import InputChecksums
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.step_load import elements_in
from paceline_core.errors import UsageError
from paceline_core.lifecycle.slowdown import Slowed

CAPTURED = (
    "optimizer.step() of a distributed model cannot be captured in a graph, because a replay would not exchange the "
    "gradients; call paceline.distribute(), capture only forward and backward, and call step() after each replay"
)


class PhaseHooks:
    """The hooks that mark forward and backward on the phase clock, which then follows the model's device."""

    def __init__(
        self,
        model: torch.nn.Module | None,
        device: torch.device,
        clock: PhaseClock,
        injected_delay: InjectedDelay,
        backward_begins: Callable[[], None] | None = None,
        model_called: Callable[[Any], None] = lambda _: None,
    ) -> None:
        self.clock = clock
        self._model_called = model_called
        self._injected_delay = injected_delay
        self.device = device
        if devices.has_streams(self.device):
            clock.follow(DeviceTimeline(self.device))
        self._stamps_gradients = devices.has_streams(self.device) and autograd.can_time_backward()
        self._is_stamp_queued = False
        self._leaf_hooks: dict[object, RemovableHandle] = {}  # At most one for each model.
        self.inputs = InputChecksums()
        self.input_size = 0  # The elements that the models have been called with in this step.
        self.forward_calls = 0  # In this step, with gradients enabled.
        if model is not None:
            self.watch(model, backward_begins)

    def watch(self, model: torch.nn.Module, backward_begins: Callable[[], None] | None = None) -> None:
        """Add timing hooks to a model, and call `backward_begins` when a backward pass reaches its output."""

        def backward(_: Any) -> None:
            self._backward()
            if backward_begins is not None:
                backward_begins()

        observe(model, self._forward, partial(self._forward_done, backward))

    def step_ended(self) -> None:
        """Reset for the next step."""
        self.clock.gradient_ready(None)
        self.input_size = 0
        self.forward_calls = 0
        self._is_stamp_queued = False

    @fail_safe("the precision")
    def read_precision(self, outputs: Sequence[Any]) -> None:
        """Record, once, whether the model computes in float32 on the device.

        This reads the autograd graph of `outputs`, because a model may enter autocast within its forward().
        """
        if self.clock.is_on_device and self.clock.uses_float32 is None:
            self.clock.uses_float32 = autograd.multiplies_in_float32(outputs)

    def check_not_captured(self) -> None:
        """Raise UsageError if the script is capturing a graph."""
        if devices.is_capturing(self.device):
            raise UsageError(CAPTURED)

    def discard_step(self) -> None:
        """End a step without recording it, because it was replayed or a dry run."""
        self.clock.end_step()
        self.inputs.end_step()
        self.step_ended()

    @fail_safe("gradient latency")
    def gradient_ready(self, _: torch.Tensor) -> None:
        """Record that a gradient is ready. The last one of a step ends its backward phase."""
        self.clock.gradient_ready(time.perf_counter())
        if self._stamps_gradients and not self._is_stamp_queued:  # One event per pass, not one per parameter.
            self._is_stamp_queued = True
            autograd.after_backward(self._stamp_gradients)

    @fail_safe("backward passes")
    def backward_ended(self) -> None:
        """End the backward phase as of the last gradient. The time since then is the script's own."""
        if self.clock.phase == "backward" and self.clock.last_gradient is not None:
            self.clock.enter_after_gradients("other")

    @fail_safe("backward passes")
    def _backward(self) -> None:
        self.clock.enter("backward")

    @fail_safe("gradient latency")
    def _stamp_gradients(self) -> None:
        self._is_stamp_queued = False
        self.clock.stamp_gradients()

    @fail_safe("forward passes")
    def _forward(self, _: torch.nn.Module, *arguments: Any) -> None:
        if torch.is_grad_enabled():
            self.forward_begins(arguments)
        else:
            self.clock.evaluation_called()

    def forward_begins(self, arguments: Any, is_slowed: bool = True) -> None:
        """Start a forward pass with gradients."""
        if not devices.is_capturing(self.device):  # The checksums would become part of the script's graph.
            self.inputs.add(arguments)
            self._model_called(arguments)
        self.forward_calls += 1
        self.input_size += elements_in(arguments)
        self.backward_ended()
        self.clock.forward_called()
        self.clock.enter("forward")
        if is_slowed:
            self._injected_delay.pause(Slowed.COMPUTE)

    @fail_safe("backward passes")
    def _forward_done(self, backward: Callable[[Any], None], _: torch.nn.Module, __: Any, output: Any) -> None:
        if not torch.is_grad_enabled():
            return
        tensor = output if isinstance(output, torch.Tensor) else next(_tensors(output), None)
        if tensor is None or not tensor.requires_grad:
            self.clock.enter("other")
            return
        if self.clock.is_on_device:  # The script's next lines cost nothing until the device has got here.
            self.clock.enter("forward")
            self.read_precision([tensor])
        if tensor.grad_fn is not None:
            tensor.grad_fn.register_prehook(backward)  # This is cheaper than a hook on the tensor.
            return
        if backward in self._leaf_hooks:  # A parameter outlives the step, and would collect hooks.
            self._leaf_hooks[backward].remove()
        self._leaf_hooks[backward] = tensor.register_hook(backward)


def _tensors(value: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors in a model's output that require gradients."""
    if isinstance(value, torch.Tensor):
        if value.requires_grad:
            yield value
    elif isinstance(value, Mapping):
        for each in value.values():
            yield from _tensors(each)
    elif isinstance(value, (tuple, list)):
        for each in value:
            yield from _tensors(each)
    elif is_dataclass(value):
        for field in fields(value):
            yield from _tensors(getattr(value, field.name, None))
