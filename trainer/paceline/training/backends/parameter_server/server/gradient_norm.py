"""Compute the norm of a sharded gradient: each shard sends its part to shard 0, which broadcasts the sum.

The same mechanism is the barrier before a replicated update (REPLICATED): a sum of zeros, which is known once every
shard has sent the update to the next one. Another such barrier ends the pause in which tables are saved (SAVED).
"""

import threading
from collections.abc import Callable
from typing import Any

from paceline.base.transport.frames import UNREADABLE
from paceline.base.transport.messages import parse
from paceline.training.backends.parameter_server.messages import SquaredNorm
from paceline_core.errors import PeerLost, ProtocolError
from paceline_core.lifecycle import limits

# The kinds of sum.
NORM = "norm"
REPLICATED = "replicated"
SAVED = "saved"
POLL_SECONDS = 0.5
Key = tuple[int, int, str]  # Optimizer group, resulting version and kind of sum.


class Norms:
    """The partial squared norms that are being collected, and the finished sums.

    Executor threads wait in `total`, and the threads that serve the other shards' connections supply the values.
    """

    def __init__(self, shards: int, timeout: float) -> None:
        self._shards = shards
        self._timeout = timeout
        self._parts: dict[Key, dict[int, float]] = {}
        self._sums: dict[Key, float] = {}
        self._end: Exception | None = None
        self._news = threading.Condition()

    def add(self, shard: int, key: Key, squares: float) -> float | None:
        """Add one shard's part, on shard 0. Once all are in, return their sum in shard order."""
        with self._news:
            parts = self._parts.setdefault(key, {})
            parts[shard] = squares
            if len(parts) < self._shards:
                return None
            del self._parts[key]
        return sum(parts[k] for k in sorted(parts))

    def known(self, key: Key, squares: float) -> None:
        """Store a finished sum and wake its waiter."""
        with self._news:
            self._sums[key] = squares
            self._news.notify_all()

    def end(self, error: Exception) -> None:
        """Raise `error` in every wait for a sum that is not known yet."""
        with self._news:
            self._end = error
            self._news.notify_all()

    def total(self, key: Key) -> float:
        """Wait for the sum and return it. Raises PeerLost, or the error passed to `end`."""
        with self._news:
            if not self._news.wait_for(lambda: key in self._sums or self._end is not None, self._timeout):
                raise PeerLost(f"waited {limits.words(self._timeout)} for another shard's part of the gradient's norm")
            if key not in self._sums and self._end is not None:
                raise self._end
            return self._sums.pop(key)

    def wait(self, key: Key, is_over: Callable[[], bool]) -> None:
        """Wait without a timeout for a sum, or until `is_over` returns True."""
        with self._news:
            while self._sums.pop(key, None) is None and not is_over():
                self._news.wait(POLL_SECONDS)


def norm_to_wire(key: Key, squares: float) -> SquaredNorm:
    """Return the message for a squared norm."""
    return SquaredNorm(*key, squares.hex())


def norm_from_wire(payload: dict[str, Any]) -> tuple[Key, float]:
    """Decode a squared norm. Raises ProtocolError."""
    norm = parse(payload, SquaredNorm)
    try:
        return (norm.group, norm.version, norm.kind), float.fromhex(norm.squares)
    except UNREADABLE as error:
        raise ProtocolError("bad_payload", f"malformed norm: {error}") from error
