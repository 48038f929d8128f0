"""Time a step on an accelerator, with events in its stream.

The host's clock shows when work was queued, not when it ran: forward and backward look short, and whatever first needs
a result looks long. Events show when the device reached each point. They are read later, so nothing waits for them.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate
from typing import Any, NamedTuple

import torch

from paceline.base._torch import device as devices
from paceline_core.backports import zip

MAX_WAITS = 256  # The host cannot queue more steps than this ahead of the device.


class Stamp(NamedTuple):
    """A point on the device's timeline, `before` seconds before `event`.

    `recorded` is when the host queued the event, from time.perf_counter.
    """

    event: Any
    recorded: float
    before: float = 0.0


class DeviceTimeline:
    """One device's events. The training thread records them, and other threads read them."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._last = Stamp(devices.record_event(device, timing=True), time.perf_counter())
        self._waits = deque[tuple[Stamp, Stamp]](maxlen=MAX_WAITS)
        self._converted_until = 0.0
        self._stream = devices.module(device).current_stream(device)

    def follow_stream(self) -> None:
        """Use the calling thread's current stream as the training's stream."""
        self._stream = devices.module(self.device).current_stream(self.device)

    def is_capturing(self) -> bool:
        """Return True if the calling thread captures a graph."""
        return devices.is_capturing(self.device)

    def is_idle(self) -> bool | None:
        """Return whether the training's stream has no queued work, or None if the stream cannot be queried."""
        with suppress(AttributeError, RuntimeError), devices.beside_captures():
            # A query would invalidate a capture of the same stream, and only the default one is never captured.
            if self._stream == devices.module(self.device).default_stream(self.device):
                return bool(self._stream.query())
        return None

    def allocation_count(self) -> int | None:
        """Return how many tensors have been allocated on the device, or None if that cannot be read."""
        return devices.allocation_count(self.device)

    def stamp(self, before: float = 0.0) -> Stamp:
        """Record an event in the device's stream, and return a stamp for the moment `before` seconds before it."""
        if not devices.is_capturing(self.device):
            self._last = Stamp(devices.record_event(self.device, timing=True), time.perf_counter())
        return Stamp(self._last.event, self._last.recorded, before)

    def add_wait(self, begin: Stamp, end: Stamp) -> None:
        """Record that the device waits for other workers between two stamps."""
        self._waits.append((begin, end))

    def is_waiting(self) -> bool:
        """Return True if the device is waiting for other workers now."""
        with devices.beside_captures():
            return any(begin.event.query() and not end.event.query() for begin, end in list(self._waits))

    def host_times(self, stamps: Sequence[Stamp]) -> list[float]:
        """Return when the device reached each of a step's completed stamps, on the host's clock.

        The times never decrease, and their differences are the device's own.
        """
        elapsed = [stamps[0].event.elapsed_time(stamp.event) / 1e3 for stamp in stamps]
        # The device reaches no event before it is recorded, and starts no step before it has finished the last.
        start = max(
            self._converted_until, *(each.recorded - since for each, since in zip(stamps, elapsed, strict=True))
        )
        start = min(start, time.perf_counter() - max(elapsed))  # The two clocks drift.
        times = list(
            accumulate((start + since - each.before for each, since in zip(stamps, elapsed, strict=True)), max)
        )
        self._converted_until = times[-1]
        return times
