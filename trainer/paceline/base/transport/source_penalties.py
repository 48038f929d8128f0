"""Throttle addresses that open many short-lived connections, like PerSourcePenalties in sshd_config(5).

Every handshake costs a server a few milliseconds, whoever the client is. Each address has a leaky bucket, and each
short-lived connection adds one drop. While the bucket is over its allowance, new connections wait for it to drain.
"""

import threading
import time
from collections.abc import Callable

SOON_SECONDS = 5.0  # Longer-lived connections are free; the limit on open connections bounds them.
PER_SECOND = 10.0  # Drops drained per second from each address's bucket.
LONGEST_SECONDS = 5.0  # The longest delay. A client abandons a handshake after 10 s.
MAX_ADDRESSES = 4096  # Addresses tracked; the oldest are dropped.


class SourcePenalties:
    """The penalties of one listener. Each address may make `free` short-lived connections before it is delayed.

    The acceptor's thread asks for an address's delay, and each connection's thread records its end.
    """

    def __init__(self, free: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._free = free
        self._clock = clock
        self._ended: dict[str, tuple[float, float]] = {}  # Maps an address to (drops, time of that count).
        self._lock = threading.Lock()

    def seconds(self, address: str) -> float | None:
        """Return the delay for a new connection from `address`, or None if it should be closed instead."""
        with self._lock:
            wait = max(0.0, self._left(address) - self._free) / PER_SECOND
        return wait if wait <= LONGEST_SECONDS else None

    def ended(self, address: str, seconds: float) -> None:
        """Record that a connection from `address` ended after `seconds`."""
        if seconds >= SOON_SECONDS:
            return
        with self._lock:
            most = self._free + PER_SECOND * LONGEST_SECONDS + 1  # The cap lets a client that stops recover quickly.
            drops = min(self._left(address) + 1, most)
            self._ended.pop(address, None)
            self._ended[address] = drops, self._clock()
            if len(self._ended) > MAX_ADDRESSES:
                del self._ended[next(iter(self._ended))]

    def _left(self, address: str) -> float:
        drops, since = self._ended.get(address, (0.0, 0.0))
        return max(0.0, drops - PER_SECOND * (self._clock() - since))
