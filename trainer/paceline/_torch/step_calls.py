"""The calls that led to an optimizer's step: torch's hooks are told of each, also of one that is part of another."""

from collections.abc import Iterator
from types import FrameType
from typing import Any


def callers(call: FrameType) -> Iterator[FrameType]:
    """The calls around this one, from the innermost on."""
    caller = call.f_back
    while caller is not None:
        yield caller
        caller = caller.f_back


def is_part(step: FrameType, of: Any = None) -> bool:
    """Whether this step is part of another, `of` the same optimizer or of any.

    `step`: torch's wrapper of it, which calls the hooks.
    """
    around = (it for it in callers(step) if it.f_code is step.f_code)
    return any(of is None or it.f_locals["self"] is of for it in around)
