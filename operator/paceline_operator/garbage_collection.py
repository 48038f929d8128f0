"""Keep Python's garbage collection pauses short.

A full collection scans every object. With 1,000 trainings it blocks the process for a third of a second, and it recurs
whenever the number of objects has grown by a quarter. Survivors are mostly long-lived, so they are frozen (`gc.freeze`)
and scanned only once an hour, which frees the reference cycles that have become unreachable.
"""

import gc
import time
from collections.abc import Callable, Mapping

WHOLE_SECONDS = 3600.0
OLDEST = 2  # The generation whose collection scans all objects.
OFTEN = (700, 10, 3)  # Python's defaults except the last: three times as often, a third as long.


def enable_short_collections() -> None:
    """Install `ShortCollections`, which keeps garbage collection pauses short for the rest of this process."""
    gc.freeze()  # Exclude everything imported so far.
    gc.set_threshold(*OFTEN)
    gc.callbacks.append(ShortCollections())


class ShortCollections:
    """A callback for `gc.callbacks` that freezes the survivors of each full collection."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._whole_at = clock() + WHOLE_SECONDS

    def __call__(self, phase: str, about: Mapping[str, int]) -> None:
        """Handle the start or end of a collection."""
        if phase != "stop" or about["generation"] < OLDEST:
            return
        if self._clock() < self._whole_at:
            gc.freeze()
        else:
            gc.unfreeze()  # The next full collection scans everything.
            self._whole_at = self._clock() + WHOLE_SECONDS
