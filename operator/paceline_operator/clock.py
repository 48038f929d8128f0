"""The operator's clocks, neither of which jumps when somebody sets the machine's.

Deadlines outlive the process in a status, so they are in Unix time. But a clock that is set a day ahead for a minute
must not end every training that has one.
"""

import threading
import time
from collections.abc import Callable

SLEW = 1 / 12  # seconds that it gains or loses in a second, at most: chrony's default `maxslewrate`


def elapsed() -> float:
    """Seconds on a clock that goes on while the machine is suspended, and is never set."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class SlewedClock:
    """Unix time that is monotonic: where the wall clock was set, it follows a little faster or slower."""

    def __init__(self, wall: Callable[[], float] = time.time, steady: Callable[[], float] = elapsed) -> None:
        self._wall, self._steady, self._lock = wall, steady, threading.Lock()
        self._read = steady()
        self._offset = wall() - self._read

    def __call__(self) -> float:
        """Seconds since the epoch; from any thread."""
        with self._lock:
            before, self._read = self._read, self._steady()
            most = SLEW * (self._read - before)
            self._offset += max(-most, min(most, self._wall() - self._read - self._offset))
            return self._read + self._offset


now = SlewedClock()
