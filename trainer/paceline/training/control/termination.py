"""Handle SIGTERM in a server: wait for a checkpoint, until a second signal or the end of the grace period."""

import logging
import time
from collections.abc import Callable

from paceline_core.lifecycle import limits

SAVES = "saving a checkpoint after the next update"
log = logging.getLogger("paceline")


class Termination:
    """A server's termination state. After the first SIGTERM, it waits up to `seconds` for `saved` to return True."""

    def __init__(self, seconds: float, saved: Callable[[], bool], activity: str = SAVES) -> None:
        self._seconds = seconds
        self._saved = saved
        self._activity = activity
        self._signals = 0
        self._first = 0.0  # When the first signal arrived.
        self._until: float | None = None

    def __bool__(self) -> bool:
        """Return True once SIGTERM has been received."""
        return self._signals > 0

    @property
    def at_once(self) -> bool:
        """Return True once a second SIGTERM has been received."""
        return self._signals > 1

    def on_signal(self, *_: object) -> None:
        """Handle SIGTERM. Takes no lock, because the interrupted code may hold it."""
        now = time.monotonic()
        if not self._signals or now > self._first + limits.SAME_ORDER_SECONDS:
            self._first = self._first or now
            self._signals += 1

    def should_exit(self) -> bool:
        """Return True if the process should exit now. Must be polled regularly, from one thread only."""
        if not self._signals:
            return False
        saved = self._saved()
        now = time.monotonic()
        if saved or self.at_once:
            return True
        if self._until is None:
            self._until = now + self._seconds
            log.info(
                "terminating: %s, for at most %.3g s; a second SIGTERM stops it at once",
                self._activity,
                self._seconds,
            )
        if now >= self._until:
            log.warning("exiting before the checkpoint is saved: the grace period of %.3g s has expired", self._seconds)
        return now >= self._until
