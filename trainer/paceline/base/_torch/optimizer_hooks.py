"""Intercept an optimizer's steps: observe them, send them to parameter servers, or skip them in a dry run."""

from __future__ import annotations

import copyreg
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from paceline.base._torch import compat
from paceline.base._torch.introspection import callers
from paceline.base._torch.module_hooks import outside_compiler, skip_frames
from paceline_core.errors import UsageError

ADDED_LATE = (
    "the optimizer's parameters changed after paceline.distribute(); give it all parameters before that call, "
    "including frozen ones, which requires_grad_(True) can unfreeze at any time"
)
TRACER = "torch._dynamo.symbolic_convert:InstructionTranslator.current_tx"
StepHook = Callable[[Optimizer, tuple[Any, ...], dict[str, Any]], Any]  # As for Optimizer.register_step_pre_hook.
ParameterStates = dict[torch.Tensor, dict[str, Any]]


def on_step(optimizer: Optimizer, before: StepHook, after: StepHook) -> None:
    """Call the hooks once around each step of an optimizer, even if its step() calls that of its base class."""
    optimizer.register_step_pre_hook(_outermost(before, optimizer))
    optimizer.register_step_post_hook(_outermost(after, optimizer))


def on_any_step(before: StepHook, after: StepHook) -> list[RemovableHandle]:
    """Call the hooks around each step of any optimizer, except one that another wraps, as ZeRO does."""
    return [
        register_optimizer_step_pre_hook(_outermost(before, None)),
        register_optimizer_step_post_hook(_outermost(after, None)),
    ]


def _outermost(hook: StepHook, owner: Optimizer | None) -> StepHook:
    hook = outside_compiler(hook)

    def call(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if compat.is_compiling():
            if owner is None and _needs_one_graph():
                return None  # The step is not measured.
            torch._dynamo.graph_break()  # As torch's optimizers do. The hook then runs between the graphs.
        step = sys._getframe(1)  # torch's wrapper around step(), which calls the hooks.
        for frame in callers(step):
            if frame.f_code is step.f_code and (owner is None or frame.f_locals["self"] is owner):
                return None
        return hook(optimizer, args, kwargs)

    skip_frames(call)
    return call


def _needs_one_graph() -> bool:
    """Return True if torch.compile, which is tracing the caller, may not break the graph, as with fullgraph=True."""
    loss = "compiled optimizer steps are not measured"
    try:
        tracer = compat.optional(TRACER, loss)()
    except (AttributeError, TypeError):  # torch.export can trace without this tracer.
        return True
    if tracer is None:
        return True
    return bool(compat.attribute(tracer, "one_graph", loss, True) or getattr(tracer, "error_on_graph_break", False))


# This is what torch.compiler.assume_constant_result does, which would import the compiler.
vars(_needs_one_graph)["_dynamo_marked_constant"] = True


class RemoteOptimizer(Protocol):
    """An optimizer that runs on parameter servers."""

    def step(self) -> None:
        """Push the gradients, and return when the model holds the parameters for the next forward pass."""

    def fetch_optimizer_state(self) -> ParameterStates | None:
        """Return the servers' state, or None while the local optimizer holds a state that the script loaded."""


class RemoteState(defaultdict[Any, Any]):
    """The empty placeholder for `optimizer.state` while the servers hold the state."""

    cleared = False

    def clear(self) -> None:
        """Record that the script wants the state reset."""
        self.cleared = True
        super().clear()


def distribute_optimizer(optimizer: Optimizer, remote: RemoteOptimizer) -> None:
    """Redirect `optimizer.step()` and `state_dict()` to the servers.

    The optimizer's class is replaced with a subclass, so isinstance checks, schedulers, GradScaler and step hooks keep
    working. A copy or pickle of it has the original class and the servers' state.
    """
    original = type(optimizer)

    def step(self: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        del self
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        remote.step()
        return loss

    def state_dict(self: Any) -> Any:
        with _server_state(self, remote):
            return original.state_dict(self)

    def add_param_group(*_: Any) -> None:
        raise UsageError(ADDED_LATE)

    def reduce(self: Any, _: Any) -> Any:
        with _server_state(self, remote):
            state = {**self.__getstate__(), "state": self.state.copy()}
            return copyreg._reconstructor, (original, object, None), state  # type: ignore[attr-defined]

    hooked_step: Any = Optimizer.profile_hook_step(step)
    hooked_step.hooked = True
    members = {
        "step": hooked_step,
        "state_dict": state_dict,
        "add_param_group": add_param_group,
        "__reduce_ex__": reduce,
        "_step_supports_amp_scaling": True,  # GradScaler then leaves unscaling and skipping to step().
        "__module__": original.__module__,
        "__qualname__": original.__qualname__,
        "__doc__": original.__doc__,
    }
    optimizer.__class__ = type(original.__name__, (original,), members)
    if vars(optimizer).pop("step", None):  # A scheduler has wrapped the original step.
        _replace_step(optimizer, optimizer.step)


@contextmanager
def skipping_steps(optimizer: Optimizer, on_skip: Callable[[], None]) -> Iterator[None]:
    """Make `optimizer.step()` call only `on_skip` and its closure."""

    def step(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
        on_skip()
        return None if closure is None else closure()

    previous = vars(optimizer).get("step")
    _replace_step(optimizer, step)
    try:
        yield
    finally:
        if previous is None:
            del vars(optimizer)["step"]
        else:
            vars(optimizer)["step"] = previous


@contextmanager
def _server_state(optimizer: Optimizer, remote: RemoteOptimizer) -> Iterator[None]:
    """Temporarily give the optimizer the servers' state."""
    placeholder = optimizer.state
    fetched = remote.fetch_optimizer_state()
    if fetched is not None:
        optimizer.state = defaultdict(dict, fetched)
    try:
        yield
    finally:
        optimizer.state = placeholder


def _replace_step(optimizer: Optimizer, step: Callable[..., Any]) -> None:
    """Set the instance's step(), with the flags by which LR schedulers check the order of calls."""

    def counted(*args: Any, **kwargs: Any) -> Any:
        optimizer._opt_called = True  # type: ignore[attr-defined]
        return step(*args, **kwargs)

    counted._wrapped_by_lr_sched = True  # type: ignore[attr-defined]
    vars(optimizer)["step"] = counted
