"""Retry a request on a new connection when its connection breaks."""

import math
import time
from collections.abc import Callable
from typing import TypeVar

from paceline_core.errors import PeerLost, ProtocolError, Unreachable

T = TypeVar("T")
ATTEMPTS = 5  # The minimum, however short the timeout.
# The exponential backoff between attempts, which starts at the second failure.
FIRST_PAUSE_SECONDS = 0.05
LONGEST_PAUSE_SECONDS = 1.0
STABLE_SECONDS = 1.0  # A connection that lasted this long resets the count of failures.


class Attempts:
    """A count of consecutive failures that gives up once they have lasted for `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._failures = 0
        self._until = 0.0

    def failed(self, error: PeerLost | ProtocolError) -> None:
        """Record a failed attempt, and raise its error if it should not be retried."""
        self._failures = self._failures + 1
        self._until = self._until or time.monotonic() + self._seconds
        if _is_final(error) or (self._failures >= ATTEMPTS and time.monotonic() > self._until):
            raise error

    def succeeded(self) -> None:
        """Reset the count of consecutive failures."""
        self._failures = 0
        self._until = 0.0

    def pause(self) -> None:
        """Wait before the next attempt."""
        time.sleep(_pause(self._failures))


def persist(
    attempt: Callable[[], T],
    seconds: float,
    failed: Callable[[], None] = lambda: None,
    since: Callable[[], float] = lambda: math.inf,
) -> T:
    """Call `attempt`, retrying broken connections for `seconds`, and return its result. Raises its last error.

    `failed` is called before each retry.

    `since` is for replies that may take hours, such as a wait for other workers, during which connections occasionally
    break. It returns the time.monotonic() at which the last attempt's connection was open, or infinity if none was.
    """
    attempts = Attempts(seconds)
    while True:
        try:
            return attempt()
        except (PeerLost, ProtocolError) as error:
            if time.monotonic() > since() + STABLE_SECONDS:
                attempts.succeeded()
            attempts.failed(error)
        failed()
        attempts.pause()


def _is_final(error: PeerLost | ProtocolError) -> bool:
    """Return True if retrying cannot help: the peer sent an error, is unreachable or slow, or broke the protocol."""
    slow = isinstance(error.__cause__, TimeoutError)
    cut = isinstance(error, PeerLost) or error.reason == "truncated"
    return error.from_peer or isinstance(error, Unreachable) or slow or not cut


def _pause(failures: int) -> float:
    return min(LONGEST_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2.0 ** (failures - 2)) if failures > 1 else 0.0
