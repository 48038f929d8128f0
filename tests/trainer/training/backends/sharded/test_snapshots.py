"""A worker resumes from the snapshot of its data-parallel rank."""

import pytest

from paceline.training.backends.sharded import snapshots
from paceline.training.checkpoint.snapshot import WorkerSnapshot


def saved_by(rank):
    """Return a snapshot of four workers, of which 0 and 1, and 2 and 3, share their batches."""
    ranks = [rank % 2, rank % 2 + 2]
    return WorkerSnapshot(rank=rank, data_ranks=ranks, steps=[4], positions={}, objects={"of": rank}).encode()


@pytest.mark.parametrize(
    ("rank", "data_rank", "source", "is_reseeded"),
    [
        pytest.param(3, 1, 3, False, id="same mesh"),
        pytest.param(1, 1, 3, False, id="without tensor parallelism"),
        pytest.param(2, 0, 0, False, id="only tensor parallelism"),
        pytest.param(2, 2, 2, True, id="new data-parallel rank"),
    ],
)
def test_snapshot_follows_the_data_parallel_rank(rank, data_rank, source, is_reseeded):
    chosen = WorkerSnapshot.decode(snapshots.of_data_rank(saved_by(rank), saved_by, rank, data_rank))
    assert chosen.objects == {"of": source}
    assert (chosen.rank != rank) == is_reseeded
