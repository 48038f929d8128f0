"""Time the pauses of Python's garbage collector, which stop every thread of the process."""

import gc
import os
import threading
import time
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import takewhile
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.base._torch.module_hooks import never_compiled
from paceline.diagnosis.probe.phase_clock import Step
from paceline_core.backports import bisect_right

MIN_SECONDS = 0.0005  # Collections of young objects are frequent, and shorter than this.
MAX_PAUSES = 4096
MAX_EVENTS = 256
FULL = 2  # The oldest generation. Other collections are too frequent and too short to be worth an event.
Pause = tuple[float, float]  # Its start and end (time.perf_counter).


class CollectorPauses:
    """A record of the latest garbage collection pauses. The thread that triggers a collection records it."""

    def __init__(self) -> None:
        self._pauses = deque[Pause](maxlen=MAX_PAUSES)
        self._started: float | None = None
        self._device: torch.device | None = None
        self._owner = (0, 0)  # The process and thread that may use the device. A forked loader keeps the thread's id.
        self._events = deque[tuple[float, Any]](maxlen=MAX_EVENTS)  # With the starts of their pauses.

    def follow(self, device: torch.device) -> None:
        """Record an event on this device whenever the calling thread starts a full collection."""
        self._owner = os.getpid(), threading.get_ident()
        self._device = device if devices.has_streams(device) else None

    def recent(self) -> list[Pause]:
        """Return the pauses, oldest first."""
        return list(self._pauses)

    @fail_safe("garbage collection")
    def record(self, phase: str, info: Mapping[str, int]) -> None:
        """Handle the start or the end of a collection."""
        now = time.perf_counter()
        if phase == "stop" and self._started is not None and now - self._started >= MIN_SECONDS:
            self._pauses.append((self._started, now))
        self._started = now if phase == "start" else None
        if phase == "start" and info["generation"] == FULL:
            self._record_event(now)

    def while_idle(self, queued: Step, ran: Step, pauses: Sequence[Pause]) -> Sequence[Pause]:
        """Return the parts of a step's garbage collection pauses during which the device had no work.

        If no device event was recorded for a pause, it counts from when the device reached the event before it.
        """
        if queued.device is None:
            return pauses
        stamps = [stamp for stamp in queued.device.stamps if stamp is not None]
        idle = []
        for start, end in _within(queued, pauses):
            index = bisect_right(stamps, start, lo=1, key=lambda stamp: stamp.recorded) - 1
            own = [event for at, event in list(self._events) if at == start and event.query()]
            elapsed = max(stamps[0].event.elapsed_time(event) for event in (stamps[index].event, *own)) / 1e3
            if (reached := ran.marks[0][1] + elapsed) < end:
                idle.append((max(start, reached), end))
        return idle

    def _record_event(self, now: float) -> None:
        if self._device is None or self._owner != (os.getpid(), threading.get_ident()):
            return
        with suppress(RuntimeError):  # A failed device raises its error in the script too.
            if not devices.is_capturing(self._device):
                self._events.append((now, devices.record_event(self._device, timing=True)))


@cache
def of_process() -> CollectorPauses:
    """Return this process's record of pauses. The first call starts it."""
    pauses = CollectorPauses()
    gc.callbacks.append(never_compiled(pauses.record))
    return pauses


def by_phase(step: Step, pauses: Sequence[Pause]) -> Counter[str]:
    """Return the paused seconds in each of a step's `intervals`."""
    seconds = Counter[str]()
    within = _within(step, pauses)
    intervals = step.intervals() if within else []
    for start, end in within:
        index = bisect_right(intervals, start, key=lambda interval: interval[2])
        while index < len(intervals) and intervals[index][1] < end:
            phase, begin, finish = intervals[index]
            seconds[phase] += min(end, finish) - max(start, begin)  # type: ignore[assignment]
            index += 1
    return seconds


def _within(step: Step, pauses: Sequence[Pause]) -> list[Pause]:
    first = bisect_right(pauses, step.marks[0][1], key=lambda pause: pause[1])
    return list(takewhile(lambda pause: pause[0] < step.end, pauses[first:]))
