"""Debounces failures: when a node or a rack fails, its pods are told one after another, and share one status write."""

import time
from collections.abc import Callable

from paceline_operator.kubernetes_api.cluster import Key

MANY_LOST = 5  # fewer are recorded at once
QUIET_SECONDS, LONGEST_SECONDS = 0.1, 2.0  # without another failure, after which a burst is over; and in any case


class FailureBursts:
    """Knows of each training in a burst how many of its pods were lost at the last look."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._bursts: dict[Key, tuple[int, float]] = {}  # lost pods, and when the burst began

    def goes_on(self, key: Key, lost: int) -> bool:
        """Whether to look again after QUIET_SECONDS, and not to record so many lost pods now."""
        now = self._clock()
        before, since = self._bursts.pop(key, (0, now))
        if lost < MANY_LOST or lost <= before or now >= since + LONGEST_SECONDS:
            return False
        self._bursts[key] = lost, since
        return True

    def forget(self, key: Key) -> None:
        """The training is gone."""
        self._bursts.pop(key, None)
