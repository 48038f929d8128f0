"""Keep each worker's snapshots, from which a replacement resumes exactly where the worker was.

The two newest are kept, because a replacement must replay at least one step of every optimizer. What a script does
between a step and the next snapshot, such as clipping weights, is not in the servers' state.
"""

import threading
from typing import NamedTuple

from paceline.base.transport.frames import SUPERSEDES, Header

KEPT = 2  # Snapshots per worker.
ANY = 1 << 32  # Greater than every real incarnation.


class StoredSnapshot(NamedTuple):
    """One snapshot, taken after `step` updates by a script with `optimizers` optimizers."""

    incarnation: int
    step: int
    optimizers: int
    data: bytes


class SnapshotStore:
    """The newest snapshots that each worker has sent. Connection threads store them, and any thread may read."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._newest: dict[int, int] = {}  # Each worker's latest incarnation that has trained.
        self._held: dict[int, list[StoredSnapshot]] = {}  # Oldest first.

    def record(self, header: Header, data: bytes) -> None:
        """Store a worker's snapshot. Empty `data` discards its snapshots."""
        with self._lock:
            snapshots = self._held.setdefault(header.worker, [])
            if snapshots and (header.incarnation, header.step) < snapshots[-1][:2]:
                return
            if not data:
                snapshots.clear()
                return
            snapshot = StoredSnapshot(header.incarnation, header.step, header.bucket, data)
            before = [kept for kept in snapshots if kept.step < header.step and header.flags != SUPERSEDES]
            snapshots[:] = [*before, snapshot][-KEPT:]

    def begins(self, worker: int, incarnation: int) -> bool:
        """Register a process that starts or reconnects. Returns True if it has just replaced an earlier one."""
        with self._lock:
            before = self._newest.get(worker, incarnation)
            self._newest[worker] = max(before, incarnation)
        return before < incarnation

    def of(self, worker: int, incarnation: int, updates: int) -> bytes:
        """Return the snapshot of an earlier incarnation that this one resumes from, or b"" if there is none.

        `updates` is the number of updates made so far.
        """
        with self._lock:
            earlier = [snapshot for snapshot in self._held.get(worker, ()) if snapshot.incarnation < incarnation]
        before = [snapshot for snapshot in earlier if snapshot.step + snapshot.optimizers <= updates]
        return (before or earlier)[-1].data if earlier else b""

    def newest(self, worker: int, updates: int) -> bytes | None:
        """Return the snapshot to resume this worker from after `updates` updates.

        Returns b"" if its snapshots were discarded, and None if it has not sent any yet.
        """
        with self._lock:
            has_sent = worker in self._held
        return self.of(worker, ANY, updates) if has_sent else None

    def cleared(self) -> bool:
        """Return True if any worker has discarded its snapshots."""
        with self._lock:
            return any(not snapshots for snapshots in self._held.values())

    def at(self, worker: int, step: int) -> bytes | None:
        """Return the worker's snapshot after `step` updates, if it is kept."""
        with self._lock:
            return next((snapshot.data for snapshot in self._held.get(worker, ()) if snapshot.step == step), None)
