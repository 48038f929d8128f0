"""Detect that a script fails through sys.exit() with a nonzero code, which exit handlers cannot see.

Calls of sys.exit are recorded. If a frame caught the SystemExit and returned, the call did not end the script. A bare
`raise SystemExit(1)` is seen only by the parent process.
"""

import dis
import sys
import threading
from types import FrameType
from typing import Any, NoReturn


class Exits:
    """The replacement for sys.exit."""

    def __init__(self) -> None:
        self._last: SystemExit | None = None
        self._exit = sys.exit
        sys.exit = self._noted

    def failed(self) -> SystemExit | None:
        """Return the SystemExit that ends the script with a nonzero code, or None. Call this at exit."""
        last = self._last
        return last if last is not None and _code(last) and _ended_everything(last) else None

    def _noted(self, status: Any = None, /) -> NoReturn:
        try:
            self._exit(status)
        except SystemExit as error:
            if threading.current_thread() is threading.main_thread():  # In another thread, it ends only that thread.
                self._last = error
            raise


def _code(error: SystemExit) -> int:
    """Return the process's exit code. A message is printed, and means 1."""
    if isinstance(error.code, int):
        return error.code & 0xFF
    return 0 if error.code is None else 1


def _ended_everything(error: SystemExit) -> bool:
    """Return True if no frame caught the error: all enclosing frames were left without a return."""
    assert error.__traceback__ is not None, "it was raised"
    frame: FrameType | None = error.__traceback__.tb_frame
    while frame is not None:
        if dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN"):
            return False
        frame = frame.f_back
    return True
