"""Distinguish steady growth of a worker's memory from peaks, and describe it. Sizes are in bytes. Pure.

A cache that is still filling looks like a leak. So growth is urgent only once it has taken a good share of the room.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Annotated, NamedTuple

from paceline_core import lazy_bounds as bounds
from paceline_core.backports import dataclass, zip

POINTS = 8  # In each window.
WINDOWS = 20  # Each is twice as long as the previous one. With a reading every 2 s, the last covers three months.
LEAST_BYTES = 32e6
LEAST_SHARE = 0.1  # Of a part's size. Less growth is reported only if it is urgent.
URGENT_SHARE = 0.3  # Of the room that was left when the growth began.
PAUSE_SHARE = 0.25  # Growth may pause for this share of its duration, as a process slows down near its limit.
MAX_SHARERS = 16  # Workers that fill one limit together.
KEPT_TENSORS = (
    "look for tensors or other objects that are kept across steps, such as a loss without .detach() or a cache"
)
COPIED_OBJECTS = "look for a cache in the dataset, or for large lists and dicts, which each loader process copies"
PARTS = {
    "process": ("the training process's memory", KEPT_TENSORS),
    "loaders": ("the DataLoader processes' memory", COPIED_OBJECTS),
    "device": ("the device's memory", KEPT_TENSORS),
}
UNITS = (("s", 1), ("min", 60), ("h", 3600))


@dataclass(frozen=True, slots=True)
class Growth:
    """The steady growth of one of `PARTS`."""

    part: str
    bytes_a_second: bounds.Count
    seconds_left: bounds.Count  # Until the limit, which other workers may be filling too.
    is_urgent: bool = False


@dataclass(frozen=True, slots=True)
class MemoryStatus:
    """A worker's latest memory use. Memory that neither grows steadily nor is level has an unknown trend."""

    process: bounds.Count = 0
    loaders: bounds.Count = 0
    device: bounds.Count = 0  # The allocator's peak, which does not depend on the moment within a step.
    is_level: bool = False
    is_device_level: bool = False
    growth: Annotated[tuple[Growth, ...], bounds.Meta(max_length=8)] = ()

    def growing(self, on_device: bool) -> list[Growth]:
        """Return the growing parts of GPU memory if `on_device` is set, or else of host memory.

        Parts that this release does not know are left out.
        """
        return [each for each in self.growth if each.part in PARTS and (each.part == "device") == on_device]

    def urgent(self) -> list[Growth]:
        """Return the kinds of memory growth that are urgent enough for a warning."""
        return [each for each in self.growth if each.part in PARTS and each.is_urgent]


class MemoryReading(NamedTuple):
    """One measurement of a part of the memory: its size, and the bytes that are left until its limit."""

    seconds: float
    steps: int
    size: int
    room: int


def _slope(old: MemoryReading, new: MemoryReading) -> float:
    """Return the growth per step, which stays the same when a training's speed changes."""
    return (new.size - old.size) / (new.steps - old.steps)


class _Window:
    """A window of the latest memory readings at one time scale. Each point is a minimum, so that peaks do not count."""

    def __init__(self) -> None:
        self.points = deque[MemoryReading](maxlen=POINTS)
        self.added = 0
        self._record = 0  # The largest size until the window's start. Growing back to it, as in each epoch, is no leak.

    def add(self, point: MemoryReading) -> None:
        self.points.append(point)
        self.added += 1
        self._record = max(self._record, self.points[0].size)

    def grows_steadily(self) -> bool:
        points = list(self.points)
        if points[-1].size < self._record + LEAST_BYTES:
            return False
        mean = _slope(points[0], points[-1])
        return all(mean / 2 <= _slope(old, new) <= mean * 2 for old, new in zip(points, points[2:], strict=False))

    def levels_off(self, room: float) -> bool:
        """Return True if the growth slows so quickly that it will end within `room`."""
        first, middle, last = (self.points[index] for index in (0, POINTS // 2, -1))
        slowing = (_slope(first, middle) - _slope(middle, last)) / ((last.size - first.size) / 2)  # Per byte grown.
        return _slope(middle, last) < slowing * (room + (last.size - middle.size) / 2)  # From that slope's center.


class Trend:
    """The history of one part of a worker's memory, in bounded space. Readings must have increasing times and steps."""

    def __init__(self, part: str) -> None:
        self.growth: Growth | None = None
        self.is_level = False
        self._part = part
        self._windows = [_Window() for _ in range(WINDOWS)]
        self._onset: MemoryReading | None = None
        self._ends_at = 0.0

    def add(self, reading: MemoryReading) -> None:
        """Add a reading, and update `growth` and `is_level`."""
        point = reading
        for window in self._windows:
            window.add(point)
            if window.added % 2:
                break
            point = min(window.points[-2], point, key=lambda each: each.size)
        full = [window for window in self._windows if window.added >= POINTS]
        if steady := [window for window in full if window.grows_steadily()]:
            self._onset = min(self._onset or reading, steady[-1].points[0])
            self._ends_at = reading.seconds + PAUSE_SHARE * (reading.seconds - self._onset.seconds)
            self.growth = self._measure(self._onset, steady, reading.room)
        elif reading.seconds > self._ends_at:
            self._onset = None
            self.growth = None
        if full:  # The room also shows growth that is uneven, or outside the measured parts.
            room = max(each.room for each in list(full[0].points)[-2:])
            oldest = full[-1].points[0]
            size = min(each.size for each in list(full[0].points)[-2:])
            has_risen = size - oldest.size >= max(LEAST_BYTES, LEAST_SHARE * size)
            self.is_level = self.growth is None and not has_risen and room >= (1 - URGENT_SHARE) * oldest.room

    def _measure(self, onset: MemoryReading, steady: list[_Window], room: int) -> Growth | None:
        first, *_, last = steady[0].points
        rate = (last.size - first.size) / (last.seconds - first.seconds)
        grown = max(1, last.size - onset.size)
        taken = min(max(grown, onset.room - last.room), MAX_SHARERS * grown)
        is_urgent = taken >= URGENT_SHARE * (taken + last.room) and not steady[-1].levels_off(room * grown / taken)
        is_urgent |= self.growth is not None and self.growth.is_urgent
        if not is_urgent and grown < LEAST_SHARE * last.size:
            return None
        return Growth(self._part, round(rate), round(room / (rate * taken / grown)), is_urgent)


def most_urgent(workers: Iterable[tuple[int, MemoryStatus]]) -> tuple[int, Growth] | None:
    """Return the rank and the urgent growth that reaches its limit first, if there is any."""
    urgent = ((rank, growth) for rank, status in workers for growth in status.urgent())
    return min(urgent, key=lambda each: each[1].seconds_left, default=None)


def warning(rank: int, growth: Growth) -> str:
    """Return the warning about urgent growth."""
    subject, advice = PARTS[growth.part]
    return f"worker-{rank} may run out of memory in {_time_left(growth)}: {subject} grows by {_rate(growth)}; {advice}"


def past_growth(status: MemoryStatus, on_device: bool) -> str:
    """Return a clause about the growth of a dead worker's host or device memory, or "" if none was measured."""
    growth = max(status.growing(on_device), key=lambda each: each.bytes_a_second, default=None)
    if growth is None:
        return ""
    subject, advice = PARTS[growth.part]
    doubt = "" if growth.is_urgent else f", although the known limit was still {_time_left(growth)} away"
    return f"{subject} grew steadily by {_rate(growth)}{doubt}; {advice}"


def _rate(growth: Growth) -> str:
    unit, seconds = next((each for each in UNITS if growth.bytes_a_second * each[1] >= 1e6), UNITS[-1])
    return f"{growth.bytes_a_second * seconds / 1e6:,.1f} MB/{unit}"


def _time_left(growth: Growth) -> str:
    unit, seconds = next((each for each in UNITS if growth.seconds_left < 120 * each[1]), UNITS[-1])
    return f"{growth.seconds_left / seconds:,.0f} {unit}"
