"""A mapping from workers to numbers that finds its smallest entry in amortized O(log n)."""

import heapq

SLACK = 16  # Outdated heap entries that are always tolerated, so that a small heap is not rebuilt all the time.


class Ranking:
    """Workers ordered by a number, and then by rank.

    A changed or removed entry stays in the heap until it reaches the top, or until such entries are the majority.
    """

    def __init__(self) -> None:
        self._values: dict[int, int] = {}
        self._heap: list[tuple[int, int]] = []  # (value, worker)

    def __len__(self) -> int:
        return len(self._values)

    def set(self, worker: int, value: int) -> None:
        """Add a worker or change its value."""
        if self._values.get(worker) == value:
            return
        self._values[worker] = value
        heapq.heappush(self._heap, (value, worker))
        if len(self._heap) > 2 * len(self._values) + SLACK:
            self._heap = [(current, other) for other, current in self._values.items()]
            heapq.heapify(self._heap)

    def discard(self, worker: int) -> None:
        """Remove a worker if it is present."""
        self._values.pop(worker, None)

    def first(self) -> tuple[int, int]:
        """Return the smallest value and its worker, or (0, 0) if the ranking is empty."""
        while self._heap:
            value, worker = self._heap[0]
            if self._values.get(worker) == value:
                return value, worker
            heapq.heappop(self._heap)
        return 0, 0

    def pop_up_to(self, limit: int) -> list[int]:
        """Remove and return the workers whose value is at most `limit`."""
        workers = []
        while self._values:
            value, worker = self.first()
            if value > limit:
                break
            del self._values[worker]
            workers.append(worker)
        return workers
