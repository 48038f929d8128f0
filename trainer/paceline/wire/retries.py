"""Trying again over a new connection when one breaks."""

import math
import time
from collections.abc import Callable
from typing import TypeVar

from paceline_core.errors import PeerLost, ProtocolError, Unreachable

T = TypeVar("T")
ATTEMPTS = 5  # at least, however short the timeout
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.05, 1.0  # between two attempts, from the second failure on
LASTED_SECONDS = 1.0  # a connection that breaks after so long was a good one: failures before it are another matter


class Attempts:
    """Counts failures in a row, and gives up once they have lasted for `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._failures, self._until = 0, 0.0

    def failed(self, error: PeerLost | ProtocolError) -> None:
        """An attempt has failed. Raises its error when another is no use."""
        self._failures, self._until = self._failures + 1, self._until or time.monotonic() + self._seconds
        if _is_final(error) or (self._failures >= ATTEMPTS and time.monotonic() > self._until):
            raise error

    def succeeded(self) -> None:
        """An attempt has not failed: the next failure is the first of its row."""
        self._failures, self._until = 0, 0.0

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

    For an answer that may take hours, as while others are waited for, in which connections break now and then: `since`
    tells when that was open over which it was last asked (time.monotonic; infinity where none was).
    """
    attempts = Attempts(seconds)
    while True:
        try:
            return attempt()
        except (PeerLost, ProtocolError) as error:
            if time.monotonic() > since() + LASTED_SECONDS:
                attempts.succeeded()
            attempts.failed(error)
        failed()
        attempts.pause()


def _is_final(error: PeerLost | ProtocolError) -> bool:
    """Whether another connection is no use: the peer said so, is away, too slow, or does not speak our protocol."""
    slow, cut = isinstance(error.__cause__, TimeoutError), isinstance(error, PeerLost) or error.reason == "truncated"
    return error.from_peer or isinstance(error, Unreachable) or slow or not cut


def _pause(failures: int) -> float:
    return min(LONGEST_PAUSE_SECONDS, FIRST_PAUSE_SECONDS * 2.0 ** (failures - 2)) if failures > 1 else 0.0
