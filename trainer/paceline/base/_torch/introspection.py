"""Inspect the call stack, the garbage collector and a DataLoader's attributes, where no API gives the answer."""

from __future__ import annotations

import copy
import gc
import sys
from collections.abc import Iterator
from itertools import cycle
from types import CodeType, FrameType, FunctionType
from typing import Any


def callers(frame: FrameType | None = None) -> Iterator[FrameType]:
    """Yield the frames that enclose `frame`, by default the current one, from the innermost outwards."""
    caller = (frame or sys._getframe()).f_back
    while caller is not None:
        yield caller
        caller = caller.f_back


def is_called_from(name: str) -> bool:
    """Return True if a function with this qualified name is on the stack."""
    candidates = (frame for frame in callers() if frame.f_code.co_name == name.rpartition(".")[2])
    return any(qualified_name(frame.f_code, frame.f_globals) == name for frame in candidates)


def qualified_name(code: CodeType, scope: dict[str, Any]) -> str:
    """Return the qualified name of a function's code, whose globals are `scope`.

    Before Python 3.11, code knows only its own name, so its class or enclosing function is looked for in the module.
    """
    if sys.version_info >= (3, 11):
        return code.co_qualname
    pending = list(scope.values())
    seen = set()
    while pending:
        member = pending.pop()
        if id(member) in seen:
            continue
        seen.add(id(member))
        kind = type(member)  # isinstance() could run the code of a lazy object.
        if kind is FunctionType:
            if "__wrapped__" in vars(member):  # A decorator has given it another function's name.
                pending.append(member.__wrapped__)
            elif (suffix := _path_to(code, member.__code__)) is not None:
                return member.__qualname__ + suffix
        elif kind is staticmethod or kind is classmethod:
            pending.append(member.__func__)
        elif kind is property:
            pending += member.fget, member.fset
        elif issubclass(kind, type) and vars(member).get("__module__") == scope.get("__name__"):
            pending += vars(member).values()
    return code.co_name


def _path_to(code: CodeType, outer: CodeType) -> str | None:
    """Return the part of the qualified name of `code` below `outer`, or None if `code` is not nested in `outer`."""
    if code is outer:
        return ""
    for inner in outer.co_consts:
        if isinstance(inner, CodeType) and (suffix := _path_to(code, inner)) is not None:
            return f".<locals>.{inner.co_name}{suffix}"
    return None


def is_held_by_cycle(iterator: object) -> bool:
    """Return True if itertools.cycle reads this iterator."""
    return any(type(referrer) is cycle for referrer in gc.get_referrers(iterator))


def copy_loader(loader: Any, **changes: Any) -> Any:
    """Return a copy of a DataLoader with changed attributes, which DataLoader forbids setting after construction."""
    copied = copy.copy(loader)
    copied.__dict__.update(changes, _iterator=None)
    return copied
