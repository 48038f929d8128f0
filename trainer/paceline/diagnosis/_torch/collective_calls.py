"""Observe the collectives that Python code calls. DDP and DTensor issue theirs from C++.

Each method of ProcessGroup gets one wrapper, which serves all observers. A group's own hooks are no substitute, because
only the newest releases of torch have them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, lru_cache, wraps
from typing import Any, Optional

import torch
import torch.distributed as dist

from paceline.base._torch.compat import is_compiling
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.module_hooks import outside_compiler, skip_frames
from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis._torch.backward_graph import describe
from paceline.diagnosis._torch.collective_waits import COLLECTIVE
from paceline_core.backports import dataclass

MESSAGES = ("send", "recv", "recv_anysource")
# A step may have hundreds of collectives, and a tuple costs far less than a `CollectiveCall`.
Site = tuple[str, str, str, Optional[int]]  # The operation, its input's type, the user's line, and the group's size.


@dataclass(slots=True)
class Observers:
    """The callbacks of a process's collectives."""

    called: Callable[[Site], object] | None = None  # Before each collective, and each message to a single peer.
    sent: Callable[[], object] = lambda: None  # Before each such message.
    # Before a synchronous collective, and after it if `begin` has returned True. On a device, it runs in the current
    # stream, and returns nothing to wait for.
    begin: Callable[[], bool | None] = lambda: False
    end: Callable[[], object] = lambda: None


@cache
def observers() -> Observers:
    """Return this process's observers, which the caller may replace. The first call wraps the methods."""
    shared = Observers()
    for name in dir(dist.ProcessGroup) if dist.is_available() else ():
        if name in MESSAGES or COLLECTIVE.match(name):
            _wrap(name, shared)
    return shared


@fail_safe("collectives")
def _wrap(name: str, shared: Observers) -> None:
    method = getattr(dist.ProcessGroup, name)
    operation = "" if "coalescing" in name else name.strip("_")

    def begin(group: Any, arguments: tuple[Any, ...]) -> bool | None:
        if operation and shared.called is not None:
            _report(shared.called, operation, group, arguments)
        if name in MESSAGES:
            shared.sent()
            return False
        return not (arguments and getattr(arguments[-1], "asyncOp", False)) and shared.begin()

    def end() -> None:
        shared.end()

    @wraps(method)
    def call(self: Any, *arguments: Any, **keywords: Any) -> Any:
        is_timed = not is_compiling() and before(self, arguments)
        try:
            return method(self, *arguments, **keywords)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # As it is without this frame.
            raise
        finally:
            if is_timed:
                after()

    # For a subclass that is written in Python, a C++ method calls any Python function of the same name as an override,
    # unless the calling frame has that name and the same `self`. It would otherwise call this wrapper without end.
    function: Any = call
    function.__code__ = function.__code__.replace(co_name=name)
    skip_frames(begin)
    skip_frames(end)
    skip_frames(call, recursively=False)
    before = outside_compiler(begin)
    after = outside_compiler(end)
    setattr(dist.ProcessGroup, name, call)


@fail_safe("the last collective")
def _report(called: Callable[[Site], object], method: str, group: Any, arguments: tuple[Any, ...]) -> None:
    line, function = thread_stacks.calling_line_and_collective()
    shape = ""
    for argument in reversed(arguments):
        first, count = argument, 1
        while isinstance(first, (list, tuple)) and first:
            first, count = first[0], count * len(first)
        if isinstance(first, torch.Tensor):
            shape = _described(first.shape, first.dtype, count)
            break
    called((function or method, shape, line, group.size()))


@lru_cache(maxsize=1024)
def _described(shape: torch.Size, dtype: torch.dtype, count: int) -> str:
    return describe(shape, dtype) + (f" and {count - 1} more" if count > 1 else "")
