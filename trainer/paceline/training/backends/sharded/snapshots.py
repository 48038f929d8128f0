"""Choose the snapshot from which a worker of a sharded model resumes. The mesh may have changed."""

from collections.abc import Callable
from dataclasses import replace

from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.snapshot import WorkerSnapshot

NOBODY = -1  # A worker that resumes from a snapshot of this rank gets other random numbers.


def choose(fetched: bytes, restored: Restored, rank: int, data_ranks: list[int], world_size: int) -> bytes:
    """Return the snapshot that this worker resumes from.

    If the mesh has changed, the digests of the initial optimizer state are removed, because they describe other shards.
    """

    def state_of(worker: int) -> bytes:
        return fetched if worker == rank else restored.worker_state(worker)

    chosen = of_data_rank(fetched, state_of, rank, data_ranks.index(rank))
    if not chosen:
        return chosen
    snapshot = WorkerSnapshot.decode(chosen)
    is_same_mesh = (snapshot.data_ranks, restored.manifest.workers) == (data_ranks, world_size)
    if is_same_mesh or not any(snapshot.initial_state_digests or ()):
        return chosen
    return replace(snapshot, initial_state_digests=None).encode()


def of_data_rank(fetched: bytes, state_of: Callable[[int], bytes], rank: int, data_rank: int) -> bytes:
    """Return the saved snapshot of a worker that had the data-parallel rank `data_rank`, relabeled for worker `rank`.

    Workers that train on the same batches thus get the same data position and random state, so their dropout masks
    agree. `fetched` may be any worker's snapshot, and `state_of` reads a given worker's snapshot.
    """
    ranks = WorkerSnapshot.decode(fetched).data_ranks if fetched else None
    if not ranks:
        return fetched
    source = WorkerSnapshot.decode(state_of(ranks[min(data_rank, len(ranks) - 1)]))
    return replace(source, rank=rank if data_rank < len(ranks) else NOBODY).encode()
