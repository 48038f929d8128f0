"""Detect that a process has exited: its machine refuses connections to a port that the process had opened.

Closed connections prove less, because the network may have been cut and the process may return. (A firewall that
refuses connections on the machine's behalf looks like an exit.)

The kernel closes a killed process's files only after freeing its memory, which takes 0.1 s once torch is imported. A
thread with its own file table exits and closes its files within milliseconds, so such a thread owns the port.
"""

import ctypes
import gc
import os
import signal
import socket
import sys
import threading
from contextlib import suppress

ANSWER_SECONDS = 0.1  # The connect timeout for a machine in the same cluster.
MAX_WAITING = 1024  # The listen backlog. No connection is ever accepted.
CLOSE_RANGE = 436  # The syscall number of close_range(2), which needs Linux 5.9.
UNSHARE = 1 << 1  # CLOSE_RANGE_UNSHARE
LAST = (1 << 31) - 1  # The highest file descriptor.


class ProcessPort:
    """A port that a process opens so that others can check whether it is alive. It never sends data.

    The `process-port` thread only holds the socket, until the process exits.
    """

    def __init__(self, host: str) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family, backlog=MAX_WAITING)
        self.number: int = listener.getsockname()[1]
        # A forked child would keep the port open after this process exits.
        os.register_at_fork(after_in_child=listener.close)
        self._held = threading.Event()
        self._alone = False
        if sys.platform == "linux":
            collects = gc.isenabled()
            gc.disable()  # An object collected in that thread could not close its files.
            threading.Thread(target=self._hold, args=(listener.fileno(),), name="process-port", daemon=True).start()
            self._held.wait()
            if collects:
                gc.enable()
        if self._alone:
            listener.close()
        self._listener = listener

    def _hold(self, port: int) -> None:
        """Give this thread its own file table with only the port in it, and block in C until the process exits."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            library = ctypes.CDLL(None)
            call = library.syscall
            wait = library.pause
            self._alone = call(CLOSE_RANGE, port + 1, LAST, UNSHARE) == 0 and call(CLOSE_RANGE, 0, port - 1, 0) == 0
        finally:
            self._held.set()
        while self._alone:
            wait()


def is_open(host: str, port: int) -> bool | None:
    """Return True if a process listens on the port, False if the connection is refused, and None if that is unknown."""
    try:
        socket.create_connection((host, port), ANSWER_SECONDS).close()
    except ConnectionRefusedError:
        return False
    except OSError:
        return None
    return True


def has_ended(host: str, port: int) -> bool:
    """Wait until a connection to the process's port ends, and return True if the process has exited."""
    with suppress(OSError), socket.create_connection((host, port), ANSWER_SECONDS) as connection:
        connection.settimeout(None)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.recv(1)
    return is_open(host, port) is False
