"""Python's collections of garbage, kept short.

A full one looks at each object there is: with 1,000 trainings for a third of a second, in which nothing else is done,
and again each time that a quarter more has come. What one has left mostly stays for long. So it is not looked at again
(`gc.freeze`), but for once an hour: what has become a circle that nobody refers to is found then.
"""

import gc
import time
from collections.abc import Callable, Mapping

WHOLE_SECONDS = 3600.0
OLDEST = 2  # generation, with which all are looked at
OFTEN = (700, 10, 3)  # Python's own thresholds, but for the last: three times as often, a third as long


def keep_short() -> None:
    """From now on, in this process."""
    gc.freeze()  # what was imported
    gc.set_threshold(*OFTEN)
    gc.callbacks.append(ShortCollections())


class ShortCollections:
    """For `gc.callbacks`."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock, self._whole_at = clock, clock() + WHOLE_SECONDS

    def __call__(self, phase: str, about: Mapping[str, int]) -> None:
        """A collection begins or ends."""
        if phase != "stop" or about["generation"] < OLDEST:
            return
        if self._clock() < self._whole_at:
            gc.freeze()
        else:
            gc.unfreeze()  # for the next
            self._whole_at = self._clock() + WHOLE_SECONDS
