"""A limit on connections that use resources before their peer is identified. The oldest are evicted."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class BoundedConnections:
    """A set of at most `most` connections, each kept for at least `seconds`. `ended` is called on each eviction.

    The acceptor's thread and the connections' own threads add and remove them.
    """

    def __init__(self, most: int, seconds: float, ended: Callable[[], None]) -> None:
        self._most = most
        self._seconds = seconds
        self._ended = ended
        self._since: dict[socket.socket, float] = {}  # In order of arrival.
        self._changed = threading.Condition()

    def add(self, connection: socket.socket) -> None:
        """Add a connection. If the set is full, wait until one is removed or the oldest is old enough to evict."""
        with self._changed:
            while len(self._since) >= self._most:
                oldest, since = next(iter(self._since.items()))
                left = since + self._seconds - time.monotonic()
                if left > 0:
                    self._changed.wait(left)
                    continue
                del self._since[oldest]
                _end(oldest)
                self._ended()
            self._since[connection] = time.monotonic()

    def remove(self, connection: socket.socket) -> bool:
        """Remove a connection. Return False if it has already been evicted."""
        with self._changed:
            was_present = self._since.pop(connection, None) is not None
            self._changed.notify_all()
            return was_present

    def end_all(self) -> None:
        """Shut down all connections in the set, which wakes the threads that are blocked on them."""
        with self._changed:
            for connection in self._since:
                _end(connection)

    @contextmanager
    def holding(self, connection: socket.socket) -> Iterator[None]:
        """Keep a connection in the set for the duration of the context."""
        self.add(connection)
        try:
            yield
        finally:
            self.remove(connection)


def _end(connection: socket.socket) -> None:
    """Shut a connection down, so that its thread wakes up and closes it."""
    try:
        socket.socket.shutdown(connection, socket.SHUT_RDWR)  # Bypass TLS, whose shutdown might block.
    except OSError:
        pass  # The connection is already closed.
