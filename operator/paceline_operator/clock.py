"""The operator's two clocks. Neither jumps when the system clock is set.

Deadlines are stored in the status and outlive the process, so they use Unix time. But a system clock that is a day
ahead for a minute must not end every training that has a deadline.
"""

import threading
import time
from collections.abc import Callable

SLEW = 1 / 12  # Maximum correction in seconds per second: chrony's default `maxslewrate`.


def elapsed() -> float:
    """Return the seconds on a clock that keeps running during system suspend and is never set."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class SlewedClock:
    """A monotonic clock in Unix time. When the wall clock is set, it catches up by running slightly fast or slow."""

    def __init__(self, wall: Callable[[], float] = time.time, steady: Callable[[], float] = elapsed) -> None:
        self._wall = wall
        self._steady = steady
        self._lock = threading.Lock()
        self._read = steady()
        self._offset = wall() - self._read

    def __call__(self) -> float:
        """Return the seconds since the epoch. Thread-safe."""
        with self._lock:
            before = self._read
            self._read = self._steady()
            most = SLEW * (self._read - before)
            self._offset += max(-most, min(most, self._wall() - self._read - self._offset))
            return self._read + self._offset


now = SlewedClock()
