"""Time the pauses of Python's garbage collector, which stop every thread of the process."""

import gc
import time
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from functools import cache
from itertools import takewhile

from paceline._torch.module_hooks import never_compiled
from paceline.telemetry.worker.phase_clock import Step

MIN_SECONDS = 0.0005  # Collections of young objects are frequent, and shorter than this.
MAX_PAUSES = 4096
Pause = tuple[float, float]  # Its start and end (time.perf_counter).


class CollectorPauses:
    """The latest pauses. Whichever thread triggers a collection records it."""

    def __init__(self) -> None:
        self._pauses = deque[Pause](maxlen=MAX_PAUSES)
        self._started: float | None = None

    def recent(self) -> list[Pause]:
        """Return the pauses, oldest first."""
        return list(self._pauses)

    def record(self, phase: str, _: Mapping[str, int]) -> None:
        """Handle the start or the end of a collection."""
        now = time.perf_counter()
        if phase == "stop" and self._started is not None and now - self._started >= MIN_SECONDS:
            self._pauses.append((self._started, now))
        self._started = now if phase == "start" else None


@cache
def of_process() -> CollectorPauses:
    """Return this process's record of pauses. The first call starts it."""
    pauses = CollectorPauses()
    gc.callbacks.append(never_compiled(pauses.record))
    return pauses


def by_phase(step: Step, pauses: Sequence[Pause]) -> Counter[str]:
    """Return the paused seconds in each of a step's `intervals`."""
    seconds = Counter[str]()
    first = bisect_right(pauses, step.marks[0][1], key=lambda pause: pause[1])
    within = list(takewhile(lambda pause: pause[0] < step.end, pauses[first:]))
    intervals = step.intervals() if within else []
    for start, end in within:
        index = bisect_right(intervals, start, key=lambda interval: interval[2])
        while index < len(intervals) and intervals[index][1] < end:
            phase, begin, finish = intervals[index]
            seconds[phase] += min(end, finish) - max(start, begin)  # type: ignore[assignment]
            index += 1
    return seconds
