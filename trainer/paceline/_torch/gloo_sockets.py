"""Whether a worker of a ring waits for others or still sends: seen at its sockets, because gloo does not tell.

Its ring hides who is slow at sending: everyone waits alike. But on the slow one's side of the connection there are
bytes that have not left the machine yet. A thread samples the sockets many times a second; the share of the samples
during a wait in which it found such bytes is the share of the wait that was sending. Each sample takes Python's lock
from the training: where a worker hardly waits, there are fewer.
"""

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from paceline.transport import tcp_state

SAMPLE_SECONDS = 0.01  # between two samples of up to 16 connections
WEIGHT = 0.02  # of the newest sample
HARDLY, RARELY = 0.3, 10  # below this share of the time in waits, so many times as long between two samples
log = logging.getLogger("paceline")


def sockets() -> set[tuple[int, str]]:
    """The descriptors of this process's sockets, each with a name that no other socket has (Linux; elsewhere none)."""
    found = set()
    for descriptor in os.listdir("/proc/self/fd") if tcp_state.KNOWN else ():
        with suppress(OSError):  # closed meanwhile: the listing's own, for example
            name = os.readlink(f"/proc/self/fd/{descriptor}")
            if name.startswith("socket:"):
                found.add((int(descriptor), name))
    return found


class Ends(NamedTuple):
    """The addresses of a TCP socket."""

    here: str
    there: str | None  # None: it listens


def connections_since(before: set[tuple[int, str]]) -> dict[int, Ends]:
    """The TCP sockets that are new, by their descriptors; whatever this process has connected meanwhile."""
    found = {}
    for descriptor, _ in sockets() - before:
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as copy:
            if copy.family in (socket.AF_INET, socket.AF_INET6) and copy.type == socket.SOCK_STREAM:
                listens = copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
                found[descriptor] = Ends(_name(copy.getsockname()), None if listens else _name(copy.getpeername()))
    return found


class SocketQueues:
    """The connections of a ring; `sending` is the share of the recent waits in which they sent."""

    def __init__(self, descriptors: Iterable[int], waits: Callable[[], bool]) -> None:
        self._sockets: list[socket.socket] = []
        self._waits, self._over = waits, threading.Event()
        self.sending, self._began = 0.0, False
        self._waited = HARDLY  # share of the recent time in waits
        self._thread = threading.Thread(target=self._sample, name="socket-queues", daemon=True)
        self.add(descriptors)

    def add(self, descriptors: Iterable[int]) -> None:
        """Sample these too."""
        for descriptor in descriptors:
            with suppress(OSError):  # it has ended already, as whoever waits at it will see
                self._sockets = [*self._sockets, socket.socket(fileno=os.dup(descriptor))]
        self._seconds = SAMPLE_SECONDS * max(1.0, len(self._sockets) / 16)
        if self._sockets and not self._began:
            self._began = True
            self._thread.start()

    def shut_down(self) -> None:
        """End the connections: whoever waits at one, here or at its other end, is told so at once."""
        for each in self._sockets:
            with suppress(OSError):  # it has ended, or is closed meanwhile
                # not of one that listens: torch.distributed ends the process when it can accept no more
                if not each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    each.shutdown(socket.SHUT_RDWR)

    def has_ended(self) -> bool:
        """Whether one of the connections has ended, at either end."""
        try:
            return any(tcp_state.has_ended(each) for each in self._sockets)
        except OSError:
            return True

    def replace(self, descriptors: Iterable[int]) -> None:
        """Sample these from now on, and the others no more."""
        before, self._sockets = self._sockets, []
        for each in before:
            each.close()
        self.add(descriptors)

    def pace(self, bytes_per_second: float) -> None:
        """Send no faster than this on any of them."""
        for each in self._sockets:
            tcp_state.pace(each, bytes_per_second)

    def close(self) -> None:
        """Sample no more."""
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
            log.warning("from here on waiting and sending are not told apart: %r", error)

    def _sends(self) -> bool:
        try:
            return any(tcp_state.unsent(each) for each in self._sockets)
        except OSError:
            return False  # the peer has gone; torch.distributed will tell


def _name(address: Sequence[Any]) -> str:
    return f"{address[0]} {address[1]}"
