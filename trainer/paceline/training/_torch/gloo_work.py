"""Wait for gloo operations in a way that ends when the ring's connections close.

gloo fails most operations when a connection closes, but one that is about to send may wait for its whole timeout
(gloo::transport::tcp::UnboundBuffer::waitSend).
"""

import ctypes
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

SLICE = timedelta(seconds=0.25)  # The interval at which a wait checks the connections.


class RingWork:
    """An operation of torch's process `group`. `has_ended` returns True if a connection of the ring has closed."""

    def __init__(self, work: Any, group: Any, has_ended: Callable[[], bool]) -> None:
        self._work = work
        self._group = group
        self._has_ended = has_ended

    def wait(self) -> None:
        """Wait for completion. Raises RuntimeError if the operation failed or can never complete."""
        ended = False
        while True:
            is_over = self._work.is_completed()  # Checked first, because it could complete right after the timeout.
            try:
                self._work.wait(SLICE)
                return
            except RuntimeError as error:
                if is_over:
                    raise
                if ended and not self._work.is_completed():
                    _keep_for_ever(self._group)
                    raise RuntimeError("gloo: Connection closed by peer, while an operation was waiting") from error
            ended = self._has_ended()  # It then gets one more interval to fail by itself.


class PeerTransfer:
    """A point-to-point send or receive whose `wait` can be repeated.

    gloo closes the connection when a wait times out, so a thread waits instead, for `longest`. Without an explicit
    limit, the work would use the timeout that its group was created with.
    """

    def __init__(self, work: Any, longest: timedelta) -> None:
        self._work = work
        self._longest = longest
        self._over = threading.Event()
        self._error: Exception | None = None
        threading.Thread(target=self._finish, name="transfer", daemon=True).start()

    def is_completed(self) -> bool:
        """Return True if the transfer has succeeded or failed."""
        return self._over.is_set()

    def wait(self, limit: timedelta) -> None:
        """Wait up to `limit`. Raises RuntimeError if the transfer is still running or has failed."""
        if not self._over.wait(limit.total_seconds()):
            raise RuntimeError("the transfer is still running")
        if self._error is not None:
            raise self._error

    def _finish(self) -> None:
        try:
            self._work.wait(self._longest)
        except Exception as error:
            self._error = error
        self._over.set()


def _keep_for_ever(group: Any) -> None:
    """Leak the group, because its destructor would wait for the operation."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
