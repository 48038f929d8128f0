"""Inspect the call stack, the garbage collector and a DataLoader's attributes, where no API gives the answer."""

import copy
import gc
import sys
from collections.abc import Iterator
from itertools import cycle
from types import FrameType
from typing import Any


def callers(frame: FrameType | None = None) -> Iterator[FrameType]:
    """Yield the frames that enclose `frame`, by default the current one, from the innermost outwards."""
    caller = (frame or sys._getframe()).f_back
    while caller is not None:
        yield caller
        caller = caller.f_back


def is_called_from(qualified_name: str) -> bool:
    """Return True if a function with this qualified name is on the stack."""
    return any(frame.f_code.co_qualname == qualified_name for frame in callers())


def is_held_by_cycle(iterator: object) -> bool:
    """Return True if itertools.cycle reads this iterator."""
    return any(type(referrer) is cycle for referrer in gc.get_referrers(iterator))


def copy_loader(loader: Any, **changes: Any) -> Any:
    """Copy a DataLoader with other attributes, which it does not allow to be set after construction."""
    copied = copy.copy(loader)
    copied.__dict__.update(changes, _iterator=None)
    return copied
