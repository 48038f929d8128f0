"""A collective operation of gloo that is on its way. Its wait ends when the ring's connections have.

gloo tells most operations when a connection ends, but not each: one that is about to send may wait for its whole
time-out for an answer that cannot come (gloo::transport::tcp::UnboundBuffer::waitSend).
"""

import ctypes
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

SLICE = timedelta(seconds=0.25)  # of a wait, after which to look at the connections


class RingWork:
    """`group` is torch's process group that does it; `has_ended` tells whether a connection of the ring has ended."""

    def __init__(self, work: Any, group: Any, has_ended: Callable[[], bool]) -> None:
        self._work, self._group, self._has_ended = work, group, has_ended

    def wait(self) -> None:
        """Wait until it is done. Raises RuntimeError when it failed, or cannot end any more."""
        ended = False
        while True:
            is_over = self._work.is_completed()  # asked before: else it might end between the time-out and the question
            try:
                self._work.wait(SLICE)
                return
            except RuntimeError as error:
                if is_over:
                    raise
                if ended and not self._work.is_completed():
                    _keep_for_ever(self._group)
                    raise RuntimeError("gloo: Connection closed by peer, while an operation waited on") from error
            ended = self._has_ended()  # then it has another slice to fail by itself


class Transfer:
    """What one worker sends to another, or receives, in the place of torch's `work` for it.

    gloo ends the connection when a wait for it is given up. So another thread waits, for `longest`, and `wait` can be
    called again. (Without a limit of its own the work has that with which its group was made, whatever was set since.)
    """

    def __init__(self, work: Any, longest: timedelta) -> None:
        self._work, self._longest, self._over = work, longest, threading.Event()
        self._error: Exception | None = None
        threading.Thread(target=self._finish, name="transfer", daemon=True).start()

    def is_completed(self) -> bool:
        """Whether it has ended, well or not."""
        return self._over.is_set()

    def wait(self, limit: timedelta) -> None:
        """Wait for so long. Raises RuntimeError when it has not ended then, or has failed."""
        if not self._over.wait(limit.total_seconds()):
            raise RuntimeError("the transfer goes on")
        if self._error is not None:
            raise self._error

    def _finish(self) -> None:
        try:
            self._work.wait(self._longest)
        except Exception as error:
            self._error = error
        self._over.set()


def _keep_for_ever(group: Any) -> None:
    """Its destructor would wait for the operation."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
