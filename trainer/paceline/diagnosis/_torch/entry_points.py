"""Observe the functions through which every script enters torch. Nothing is attached to the script's own objects.

torch's global module hooks would slow every layer down, and compiled graphs depend on them. The other functions have
no hooks at all.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Optional

import torch

from paceline.base._torch import compat
from paceline.base._torch.compat import is_compiling, is_dynamo_compiling
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.module_hooks import never_compiled, outside_compiler, skip_frames
from paceline_core.backports import dataclass

AfterCall = Callable[[Any], object]  # It gets the call's result, or None after an error.
Begin = Callable[..., Optional[AfterCall]]  # It gets the call's arguments, as a tuple and a dict.

MODULE_CALL = "torch.nn:Module.__call__"
BACKWARD = "torch.autograd:Variable._execution_engine.run_backward"  # Megatron calls the engine directly.
LOADER_ITER = "torch.utils.data:DataLoader.__iter__"
ITERATOR_INIT = "torch.utils.data.dataloader:_BaseDataLoaderIter.__init__"
ITERATOR_RESET = "torch.utils.data.dataloader:_BaseDataLoaderIter._reset"  # Its processes have started by then.
ITERATOR_NEXT = "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__"
ITERATOR_SHUTDOWN = "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter._shutdown_workers"
PARALLEL_ITERATOR = "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter"
# torchdata's StatefulDataLoader has its own versions of two of these.
TORCHDATA = "torchdata.stateful_dataloader.stateful_dataloader"
STATEFUL_LOADER_ITER = f"{TORCHDATA}:StatefulDataLoader.__iter__"
STATEFUL_ITERATOR_SHUTDOWN = f"{TORCHDATA}:_StatefulMultiProcessingDataLoaderIter._shutdown_workers"
GRADIENT_MODES = (
    "torch:set_grad_enabled.__init__",  # no_grad calls this.
    "torch:set_grad_enabled.__call__",
    *(
        f"torch:{mode}.{method}"
        for mode in ("set_grad_enabled", "enable_grad", "inference_mode")
        for method in ("__enter__", "__exit__")
    ),
)


@dataclass(slots=True)
class _Slot:
    """The callback that observes one function, and whether it is muted."""

    begin: Begin | None = None
    is_muted: bool = False


_slots: dict[str, _Slot] = {}


@fail_safe("calls of torch")
def observe(name: str, begin: Begin | None, nested: bool = False) -> None:
    """Call `begin` before each call of the named function, and call the result of `begin` after it.

    This replaces any earlier observer. Calls within an observed call are observed only if `nested` is True, and calls
    within a compiled graph never are.
    """
    if name not in _slots:
        _slots[name] = _Slot()
        _replace(name, partial(_observed, slot=_slots[name], nested=nested))
    _slots[name].begin = begin


def _replace(name: str, wrap: Callable[[Any], Callable[..., Any]]) -> None:
    if (original := compat.optional(name, "its calls are not measured")) is not None:
        owner, attribute = re.split(r"[.:](?=\w+$)", name)
        observed = wrap(original)
        setattr(compat.find(owner), attribute, observed)
        home = sys.modules.get(getattr(original, "__module__", None) or "")
        if owner == "torch" and getattr(home, attribute, None) is original:  # Or it could not be pickled.
            setattr(home, attribute, observed)


@fail_safe("backward passes")
def observe_backward(begin: Begin) -> None:
    """Observe each backward pass, including nested ones.

    `begin` gets the arguments of the autograd engine, of which the first two are the roots and their gradients.
    """

    def with_positions(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> AfterCall | None:
        by_name = (keywords.get(name, ()) for name in ("tensors", "grad_tensors")[len(arguments) :])
        return begin((*arguments, *by_name), keywords)

    if BACKWARD not in _slots:  # The engine has no state. Unlike it, an instance of a subclass accepts attributes.
        variable: Any = torch.autograd.Variable
        variable._execution_engine = type("Engine", (type(variable._execution_engine),), {})()
    observe(BACKWARD, with_positions, nested=True)


def loader_pids(iterator: Any) -> tuple[int, ...]:
    """Return the PIDs of a DataLoader iterator's worker processes, which exist once `ITERATOR_RESET` is called."""
    if isinstance(iterator, compat.find(PARALLEL_ITERATOR) or ()):
        workers = compat.attribute(iterator, "_workers", "a DataLoader's processes are not measured", ())
    else:
        workers = getattr(iterator, "_workers", ())
    return tuple(worker.pid for worker in workers if hasattr(worker, "pid"))


def _observed(original: Callable[..., Any], slot: _Slot, nested: bool) -> Callable[..., Any]:
    is_finalizing = sys.is_finalizing

    def enter(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> AfterCall | None:
        return None if is_finalizing() or slot.begin is None or is_compiling() else slot.begin(arguments, keywords)

    def leave(end: AfterCall, result: Any) -> None:
        end(result)

    @wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        # A loader may be shut down after Python has cleared this module.
        if is_dynamo_compiling is None or is_dynamo_compiling():
            return original(*arguments, **keywords)
        try:
            if slot.is_muted or (end := enter(arguments, keywords)) is None:
                return original(*arguments, **keywords)
            result = None
            try:
                slot.is_muted = not nested
                result = original(*arguments, **keywords)
            finally:
                slot.is_muted = False
                leave(end, result)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # As it is without this frame.
            raise
        return result

    skip_frames(enter)
    skip_frames(leave)
    skip_frames(call, recursively=False)
    enter = outside_compiler(enter)
    leave = outside_compiler(leave)
    return call


@fail_safe("the gradient mode")
def observe_gradient_mode(changed: Callable[[bool], None]) -> None:
    """Call `changed` with the new mode whenever a thread turns gradients on or off.

    torch also turns them off and on again without such a call: in a backward pass, in the forward() of an
    autograd.Function, and in the hooks of saved tensors, which activation checkpointing uses.
    """

    def observed(original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def call(*arguments: Any, **keywords: Any) -> Any:  # A step may make hundreds of these calls.
            if is_dynamo_compiling is None or is_dynamo_compiling():
                return original(*arguments, **keywords)
            before = is_enabled()
            result = original(*arguments, **keywords)
            if is_enabled() != before and slot.begin is not None:
                slot.begin(not before)
            return result

        skip_frames(call, recursively=False)
        return call

    is_enabled = torch.is_grad_enabled
    slot = _slots.setdefault(GRADIENT_MODES[0], _Slot())
    for name in GRADIENT_MODES if slot.begin is None else ():
        _replace(name, observed)
    slot.begin = never_compiled(changed)
