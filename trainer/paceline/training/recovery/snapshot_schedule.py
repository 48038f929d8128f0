"""Decide when a worker publishes a snapshot for its replacement. The code is pure: time is an argument."""

import math

MIN_INTERVAL = 0.2  # Seconds.
MIN_INTERVAL_PER_WORKER = 0.002  # One server receives the snapshots of all workers.
COST_FACTOR = 1000  # Snapshots normally take 0.1% of the time.
MIN_COST_FACTOR = 100  # They may take 1% to stay near LONG_INTERVAL, because a replacement replays what came since.
LONG_INTERVAL = 20.0


def interval_after(cost: float) -> float:
    """Return the seconds to wait after a snapshot that took `cost` seconds of CPU time."""
    return min(COST_FACTOR * cost, max(LONG_INTERVAL, MIN_COST_FACTOR * cost))


class SnapshotSchedule:
    """The time at which one worker's next snapshot is due."""

    def __init__(self, world_size: int) -> None:
        self._min_interval = max(MIN_INTERVAL, MIN_INTERVAL_PER_WORKER * world_size)
        self._due_at = -math.inf
        self.has_published = False

    def request(self) -> None:
        """Make a snapshot due at the next opportunity."""
        self._due_at = -math.inf

    def stop_timer(self) -> None:
        """Turn off timed snapshots after the next one, so that later ones are taken only on request."""
        self._min_interval = math.inf

    def is_requested(self) -> bool:
        """Return True if a snapshot is due regardless of the time."""
        return self._due_at == -math.inf

    def is_due(self, now: float) -> bool:
        """Return True if it is time for a snapshot."""
        return now >= self._due_at

    def published(self, now: float, cost: float) -> None:
        """Schedule the next snapshot."""
        self.has_published = True
        self._due_at = now + max(self._min_interval, interval_after(cost))
