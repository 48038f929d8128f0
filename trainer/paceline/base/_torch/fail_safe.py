"""Keep an error in a measurement from reaching the script."""

from __future__ import annotations

import logging
import signal
import traceback
from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, TypeVar

from paceline_core.errors import PacelineError

if TYPE_CHECKING:
    from typing import ParamSpec

    P = ParamSpec("P")
T = TypeVar("T")
TURNED_OFF = "Paceline has stopped measuring %s, and the training continues: %r"
log = logging.getLogger("paceline")


def fail_safe(measured: str) -> Callable[[Callable[P, T]], Callable[P, T | None]]:
    """Decorate a hook so that its first error disables it with a warning. A disabled hook returns None.

    Two kinds of error are raised as usual: a PacelineError, which is a deliberate refusal, and an error from one of the
    script's signal handlers.
    """

    def decorate(hook: Callable[P, T]) -> Callable[P, T | None]:
        is_on = True

        @wraps(hook)
        def guarded(*arguments: P.args, **keywords: P.kwargs) -> T | None:
            nonlocal is_on
            try:
                return hook(*arguments, **keywords) if is_on else None
            except Exception as error:
                if isinstance(error, PacelineError) or _is_from_signal_handler(error):
                    raise
                is_on = False
                log.warning(TURNED_OFF, measured, error)
                return None

        return guarded

    return decorate


def _is_from_signal_handler(error: Exception) -> bool:
    handlers = [getattr(each, "func", each) for each in map(signal.getsignal, signal.Signals) if callable(each)]
    codes = {getattr(function, "__code__", None) for each in handlers for function in (each, type(each).__call__)}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))
