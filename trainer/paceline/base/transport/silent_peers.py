"""Notice a peer whose machine has stopped answering. Such a machine closes no connection.

Only the peer's kernel has to answer, so a process that is busy, holds the GIL or reads nothing is never taken for
silent. TCP keepalive covers an idle connection. It does not run while sent data is unacknowledged, and Linux would then
retransmit for a quarter of an hour. TCP_USER_TIMEOUT would end that, but also a connection whose peer is merely slow to
read. So one thread of each process looks at the kernel's state of its connections.
"""

import errno
import ipaddress
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from weakref import WeakMethod

from paceline.base.transport import tcp_state

SILENT_SECONDS = 30
CHECK_SECONDS = 1.0
PROBE_SECONDS = 3.0  # The first packet is sent again after 1 s.
_lock = threading.Lock()
_watched: dict[socket.socket, "WeakMethod[Callable[[], None]]"] = {}


def watch(connection: socket.socket, on_silence: Callable[[], None]) -> None:
    """Watch a connection until it is closed, and call `on_silence` if the peer's machine stops answering.

    `on_silence` must be a bound method. It is held weakly, and called from another thread.
    """
    with suppress(OSError, ValueError):
        address = ipaddress.ip_address(connection.getpeername()[0])
        if (getattr(address, "ipv4_mapped", None) or address).is_loopback or not tcp_state.KNOWN:
            return
        with _lock:
            if not _watched:
                threading.Thread(target=_check_all, name="silent-peers", daemon=True).start()
            _watched[connection] = WeakMethod(on_silence)


def answers(address: str, port: int) -> bool:
    """Return True if the machine at this address accepts or refuses a connection."""
    try:
        socket.create_connection((address, port), PROBE_SECONDS).close()
    except OSError as error:
        # A lack of descriptors or memory on this side says nothing about the other.
        return error.errno in (errno.ECONNREFUSED, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
    return True


def _check_all() -> None:
    while True:
        time.sleep(CHECK_SECONDS)
        with _lock:
            watched = list(_watched.items())
        over = [connection for connection, on_silence in watched if not _check(connection, on_silence())]
        with _lock:
            for connection in over:
                del _watched[connection]
            if not _watched:
                return


def _check(connection: socket.socket, on_silence: Callable[[], None] | None) -> bool:
    """Call `on_silence` if the peer has not answered for too long. Return True to keep watching the connection."""
    with suppress(OSError):  # It has been closed.
        if on_silence is not None and tcp_state.unanswered_seconds(connection) < SILENT_SECONDS:
            return True
        if on_silence is not None:
            on_silence()
    return False


def _forget_after_fork() -> None:
    """Reset the module's state in a forked child, which has no watcher thread and must not watch these sockets."""
    global _lock  # noqa: PLW0603
    _lock = threading.Lock()
    _watched.clear()


os.register_at_fork(after_in_child=_forget_after_fork)
