"""Debounce failures: the pods of a failed node or rack are reported one by one, but share one status write."""

import time
from collections.abc import Callable

from paceline_operator.kubernetes_api.cluster import Key

MANY_LOST = 5  # Fewer lost pods are recorded immediately.
QUIET_SECONDS = 0.1  # A burst ends after this long without another failure.
LONGEST_SECONDS = 2.0  # Maximum length of a burst.


class FailureBursts:
    """A record of each training's ongoing failure burst, with the pods lost as of the last reconcile."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._bursts: dict[Key, tuple[int, float]] = {}  # (lost pods, start of the burst)

    def should_wait(self, key: Key, lost: int) -> bool:
        """Return True to requeue after QUIET_SECONDS instead of recording these `lost` pods now."""
        now = self._clock()
        before, since = self._bursts.pop(key, (0, now))
        if lost < MANY_LOST or lost <= before or now >= since + LONGEST_SECONDS:
            return False
        self._bursts[key] = lost, since
        return True

    def forget(self, key: Key) -> None:
        """Drop the state kept for a deleted training."""
        self._bursts.pop(key, None)
