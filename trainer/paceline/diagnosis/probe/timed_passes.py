"""Time the forward and backward passes of all models in a script that does not call Paceline."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from paceline.base._torch import autograd
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis._torch.entry_points import AfterCall
from paceline.diagnosis.probe import forward_calls
from paceline.diagnosis.probe.collective_waits import CollectiveWaits
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.probe import Probe
from paceline.diagnosis.probe.wait_time import Waiting

MAX_CALLS = 32  # Of models, that are marked in one forward phase. A script may call a cell for each token.
CACHE_SECONDS = 2.0  # Searching a large frozen model for a trainable parameter takes milliseconds.


class TimedPasses:
    """A timer of forward and backward passes.

    A forward phase starts when a trainable module is called with gradients enabled.
    """

    def __init__(self, probe: Probe, phase_hooks: PhaseHooks, waiting: Waiting, waits: CollectiveWaits) -> None:
        self.uses_ddp = False
        self.is_updating = False  # An optimizer's step is running, which may call a closure.
        self._losses = probe.losses
        self._replicas = probe.replicas
        self._evidence = probe.evidence
        self._progress = probe.progress
        self._phase_hooks = phase_hooks
        self._clock = phase_hooks.clock
        self._waiting = waiting
        self._waits = waits
        self._calls = 0
        self._forward_calls = forward_calls.of_process()
        self._trainable: dict[tuple[int, type], bool] = {}
        self._cached_at = 0.0
        self._awaits_nested = False
        self._hook = autograd.ComputedHook(self._computed)
        self._nested_hook = autograd.ComputedHook(self._nested_computed)
        entry_points.observe(entry_points.MODULE_CALL, self._forward)
        entry_points.observe_backward(self._backward)

    @fail_safe("forward passes")
    def _forward(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> AfterCall | None:
        clock = self._clock
        if not clock.is_training_thread():
            return None
        if clock.phase in ("data", "backward"):  # It is a transform, or activations are recomputed.
            return _skip_layers
        self._forward_calls.forward_called(arguments[0])
        if not torch.is_grad_enabled():
            self._evidence.calls.count(arguments[0], " without gradients")
            clock.evaluation_called()
            return _skip_layers
        self._evidence.calls.count(arguments[0])
        self._replicas.forward_called(arguments[0])
        self._calls = self._calls + 1 if clock.phase == "forward" else 0
        if self._calls >= MAX_CALLS or not self._is_trainable(arguments[0]):
            return _skip_layers
        self._evidence.models.add_model(arguments[0])
        self._phase_hooks.forward_begins((arguments[1:], keywords), is_slowed=not self._calls)
        return self._forward_ended

    @fail_safe("forward passes")
    def _forward_ended(self, _: Any) -> None:
        if self._clock.is_on_device and self._clock.phase == "forward":
            self._clock.enter("forward")  # The script's next lines cost nothing until the device has got here.

    def _is_trainable(self, module: torch.nn.Module) -> bool:
        if (now := time.perf_counter()) > self._cached_at + CACHE_SECONDS:
            self._cached_at = now
            self._trainable.clear()
        if (key := (id(module), type(module))) not in self._trainable:
            self._trainable[key] = is_trainable(module)
        return self._trainable[key]

    @fail_safe("backward passes")
    def _backward(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> AfterCall | None:
        clock = self._clock
        accumulates = keywords.get("accumulate_grad", True)  # torch.autograd.grad does not.
        may_wait = self.uses_ddp and accumulates
        if autograd.is_in_backward():  # With reentrant checkpoints, DDP may wait at the end of an inner pass.
            if not may_wait:
                return None
            self._nested_hook.expect(arguments[0])
            return self._nested_ended
        if not clock.is_training_thread() or clock.phase == "data":
            return None
        self._forward_calls.backward_called()
        self._evidence.calls.backward_called(may_wait and self._replicas.expects_exchange)
        self._losses.backward_begins(arguments, keywords)
        resumes_forward = clock.phase == "forward" and not accumulates
        self._phase_hooks.read_precision(arguments[0])
        clock.forward_called()  # A compiled function hides its models.
        clock.enter("backward")
        if may_wait:
            self._hook.expect(arguments[0])
        following = "forward" if resumes_forward else "apply" if self.is_updating else "other"
        return partial(self._backward_ended, following, arguments[0] if accumulates else ())

    @fail_safe("waits for gradients")
    def _computed(self) -> None:
        self._clock.gradient_ready(time.perf_counter() - self._clock.waited)
        self._waiting.begin()  # DDP's callback comes next, and waits for the other workers.
        self._waits.has_waited = True

    @fail_safe("backward passes")
    def _backward_ended(self, following: str, roots: Sequence[Any], _: Any) -> None:
        if self._waiting.active:
            self._waiting.end()
        elif not self.uses_ddp:  # Any gradients were reduced during backward, and those waits count as latency.
            self._clock.gradients_reduced()
        if self._clock.phase != following:
            self._clock.enter(following)
        self._losses.backward_ended()
        if roots and (self._clock.is_sampled or self.uses_ddp):  # DDP fails after a single incomplete pass.
            self._evidence.graphs.pass_ended(roots, self._progress.steps + 1)

    def _nested_computed(self) -> None:
        self._awaits_nested = bool(self._waits.begin())

    def _nested_ended(self, _: Any) -> None:
        if self._awaits_nested:
            self._awaits_nested = False
            self._waits.end(is_listed=False)


def is_trainable(module: torch.nn.Module) -> bool:
    """Return True if any of the module's parameters requires gradients."""
    return any(parameter.requires_grad for parameter in torch.nn.Module.parameters(module))


def _skip_layers(_: Any) -> None:
    """Do nothing at the end of a model's call.

    Having this callback makes the call count as observed, which turns off the observation of the layers inside it.
    """
