"""Serve rows as they were at an earlier version, where updates do not wait for all workers.

A worker then computes each gradient from one version of the whole model, whenever its pulls arrive. That makes the
staleness of rows equal to that of dense parameters, and a replay needs no record of the pulls.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from paceline.training.backends.parameter_server.server.bank_shard import Records
from paceline.training.model.table_layout import Ids

MAX_BYTES = 256 << 20
MIN_UPDATES = 256
UPDATES_PER_WORKER = 4


class Overwritten(NamedTuple):
    """The rows of each bank that the update to `version` changed, with their values before it."""

    version: int
    ids: Sequence[Ids]
    records: Sequence[Records]

    @property
    def nbytes(self) -> int:
        """Return the size of the ids and rows, in bytes."""
        return sum(part.nbytes for part in self.ids) + sum(part.nbytes for part in self.records)


class RowHistory:
    """The updates since the oldest version that a worker holds, within the limits. The owner serializes all calls."""

    def __init__(self, workers: int) -> None:
        self._limit = max(MIN_UPDATES, UPDATES_PER_WORKER * workers)
        self._updates = deque[Overwritten]()
        self._nbytes = 0
        self._held: dict[int, int] = {}  # Each worker's version.

    def hold(self, worker: int, version: int) -> None:
        """Record the version that a worker has received."""
        self._held[worker] = version

    def release(self, worker: int) -> None:
        """Forget a worker that will not come back."""
        self._held.pop(worker, None)

    def add(self, update: Overwritten) -> None:
        """Keep an update, and drop those that no worker needs or that exceed the limits."""
        updates = self._updates
        updates.append(update)
        self._nbytes += update.nbytes
        oldest = min(self._held.values(), default=update.version)
        while updates and (updates[0].version <= oldest or len(updates) > self._limit or self._nbytes > MAX_BYTES):
            self._nbytes -= updates.popleft().nbytes

    def since(self, version: int) -> list[Overwritten]:
        """Return the updates after a version that are still kept, newest first."""
        newer = []
        for update in reversed(self._updates):
            if update.version <= version:
                break
            newer.append(update)
        return newer


def undo(updates: Sequence[Overwritten], bank: int, ids: Ids, records: Records) -> None:
    """Revert `updates`, the result of `RowHistory.since`, in `records`, a copy of the rows with these `ids`."""
    for update in updates:
        changed = update.ids[bank]
        if len(changed):
            positions = changed.searchsorted(ids)
            hits = (changed.take(positions, mode="clip") == ids).nonzero()[0]
            records[hits] = update.records[bank][positions[hits]]
