"""Find gloo's sockets, to shut down a broken ring and to distinguish sending from waiting. gloo offers neither.

In a ring, everyone waits equally for a worker that sends slowly, but only that worker has unsent bytes in its sockets.
A thread samples them. The share of samples during waits that find unsent bytes is the share of the wait that was
sending. Each sample takes the GIL, so a worker that hardly waits is sampled less often.
"""

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from paceline.base.transport import tcp_state
from paceline.diagnosis.stalls import connections

SAMPLE_SECONDS = 0.01  # The sampling interval for up to 16 connections.
WEIGHT = 0.02  # The weight of the newest sample.
# If less than this share of the time is spent waiting, the interval is this many times longer.
HARDLY = 0.3
RARELY = 10
log = logging.getLogger("paceline")


def sockets() -> set[tuple[int, str]]:
    """Return the descriptor and unique name of each socket of this process. This works only on Linux."""
    return set(connections.sockets_of(Path("/proc/self")).items())


class SocketEnds(NamedTuple):
    """The local and remote addresses of a TCP socket."""

    here: str
    there: str | None  # None for a listener.


def connections_since(before: set[tuple[int, str]]) -> dict[int, SocketEnds]:
    """Return the TCP sockets that this process has opened since `before`, by descriptor."""
    found = {}
    for descriptor, _ in sockets() - before:
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as copy:
            if copy.family in (socket.AF_INET, socket.AF_INET6) and copy.type == socket.SOCK_STREAM:
                listens = copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                found[descriptor] = SocketEnds(
                    _name(copy.getsockname()), None if listens else _name(copy.getpeername())
                )
    return found


class SocketQueues:
    """A monitor of the send queues of a ring's sockets. `sending` is the share of recent waits spent sending.

    The `socket-queues` thread samples them. The training thread changes the set, and it or the `diagnosis` thread may
    shut them down.
    """

    def __init__(self, descriptors: Iterable[int], waits: Callable[[], bool]) -> None:
        self._sockets: list[socket.socket] = []
        self._waits = waits
        self._over = threading.Event()
        self.sending = 0.0
        self._began = False
        self._waited = HARDLY  # The share of recent time spent waiting.
        self._thread = threading.Thread(target=self._sample, name="socket-queues", daemon=True)
        self.add(descriptors)

    def add(self, descriptors: Iterable[int]) -> None:
        """Watch these sockets too."""
        for descriptor in descriptors:
            with suppress(OSError):  # It is already closed, which its user will notice.
                self._sockets = [*self._sockets, socket.socket(fileno=os.dup(descriptor))]
                connections.ring_sockets.add(os.readlink(f"/proc/self/fd/{descriptor}"))
        self._seconds = SAMPLE_SECONDS * max(1.0, len(self._sockets) / 16)
        if self._sockets and not self._began:
            self._began = True
            self._thread.start()

    def shut_down(self) -> None:
        """Shut down the connections, which wakes anyone waiting at either end."""
        for each in self._sockets:
            with suppress(OSError):  # It is already closed.
                # Spare listeners: torch.distributed aborts the process if it cannot accept.
                if not each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    each.shutdown(socket.SHUT_RDWR)

    def has_ended(self) -> bool:
        """Return True if a connection has been closed at either end."""
        try:
            return any(tcp_state.has_ended(each) for each in self._sockets)
        except OSError:
            return True

    def replace(self, descriptors: Iterable[int]) -> None:
        """Watch these sockets instead of the current ones."""
        before = self._sockets
        self._sockets = []
        for each in before:
            each.close()
        self.add(descriptors)

    def pace(self, bytes_per_second: float) -> None:
        """Limit the sending rate of each connection."""
        for each in self._sockets:
            tcp_state.pace(each, bytes_per_second)

    def close(self) -> None:
        """Stop sampling."""
        self._over.set()
        if self._began:
            self._thread.join()
        for each in self._sockets:
            each.close()

    def _sample(self) -> None:
        try:
            times = 1
            while not self._over.wait(self._seconds * times):
                waits = self._waits()
                self._waited += WEIGHT * (waits - self._waited)
                if waits:
                    self.sending += WEIGHT * times * (self._sends() - self.sending)
                times = RARELY if self._waited < HARDLY else 1
        except Exception as error:
            log.warning("cannot sample gloo's sockets, so send time is now reported as wait time: %r", error)

    def _sends(self) -> bool:
        try:
            return any(tcp_state.unsent(each) for each in self._sockets)
        except OSError:
            return False  # The peer is gone, which torch.distributed will report.


def _name(address: Sequence[Any]) -> str:
    return f"{address[0]} {address[1]}"
