"""Detect the failures that exit handlers cannot see: a nonzero sys.exit(), and an error that multiprocessing catches.

Calls of sys.exit are recorded. If a frame caught the SystemExit and returned, the call did not end the script. A bare
`raise SystemExit(1)` is seen only by the parent process.
"""

from __future__ import annotations

import dis
import sys
import threading
import traceback
from multiprocessing import parent_process
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any, NoReturn

CALLERS = "paceline_callers"  # The attribute of a SystemExit with the file, line and function of each caller.


class Exits:
    """A recorder of the script's sys.exit() calls and errors, from which `failed` tells how the script ended."""

    def __init__(self) -> None:
        self._last: SystemExit | None = None
        self._exit = sys.exit
        sys.exit = self._noted
        self._printed: BaseException | None = None
        self._print = traceback.print_exc
        if parent_process() is not None:  # Here, multiprocessing prints an error instead of calling sys.excepthook.
            traceback.print_exc = self._note_printed

    def failed(self) -> BaseException | None:
        """Return the exception that ends the script with a nonzero code, or None. Call this at exit."""
        last = self._last
        if last is not None and _ended_everything(last):
            return last
        # Before Python 3.12.4, multiprocessing runs its exit handlers while the exception is still current.
        error = self._printed or sys.exc_info()[1]
        return None if isinstance(error, SystemExit) and not _code(error) else error

    def _note_printed(self, *arguments: Any, **keywords: Any) -> None:
        error = sys.exc_info()[1]
        if error is not None and error.__traceback__ is not None and _starts_process(error.__traceback__.tb_frame):
            self._printed = error
        self._print(*arguments, **keywords)

    def _noted(self, status: Any = None, /) -> NoReturn:
        try:
            self._exit(status)
        except SystemExit as error:
            if threading.current_thread() is threading.main_thread():  # In another thread, it ends only that thread.
                vars(error)[CALLERS] = [_position(*each) for each in traceback.walk_stack(sys._getframe(1))]
                self._last = error if _code(error) else None  # It keeps the script's variables alive.
            raise


def calls_of(error: BaseException) -> list[tuple[str, int, str]]:
    """Return an error's frames, outermost first. The traceback of an uncaught SystemExit lacks those of its callers."""
    callers: list[tuple[str, int, str]] = vars(error).get(CALLERS, [])
    return callers[::-1] or [_position(*each) for each in traceback.walk_tb(error.__traceback__)]


def _position(frame: FrameType, line: int) -> tuple[str, int, str]:
    return frame.f_code.co_filename, line, frame.f_code.co_name


def _code(error: SystemExit) -> int:
    """Return the process's exit code. A message is printed, and means 1."""
    if isinstance(error.code, int):
        return error.code & 0xFF
    return 0 if error.code is None else 1


def _starts_process(frame: FrameType) -> bool:
    """Return True for the frame in which multiprocessing turns a child's exception into its exit code."""
    return frame.f_globals.get("__name__") == BaseProcess.__module__ and frame.f_code.co_name == "_bootstrap"


def _ended_everything(error: SystemExit) -> bool:
    """Return True if a SystemExit reached the top of the stack, so that no enclosing frame caught it and returned."""
    assert error.__traceback__ is not None, "it was raised"
    frame: FrameType | None = error.__traceback__.tb_frame
    while frame is not None and not _starts_process(frame):
        if dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN"):
            return False
        frame = frame.f_back
    return True
