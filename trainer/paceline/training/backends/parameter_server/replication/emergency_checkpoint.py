"""The checkpoint that servers write when one is lost: their own shards, its replica and the workers' snapshots."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.training.backends.parameter_server.replication.agreement import check_whole_rounds
from paceline.training.checkpoint import part_writer
from paceline.training.checkpoint.commit import new_manifest, write_state
from paceline.training.checkpoint.manifest import Manifest, StoredFile
from paceline.training.checkpoint.part_writer import Part
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.snapshot import WorkerSnapshot, with_replay
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.control.snapshot_store import SnapshotStore
from paceline_core.errors import PeerLost
from paceline_core.lifecycle.launch import ProcessSettings


@dataclass(frozen=True)
class WorkerStates:
    """The workers' snapshots and shared values, as the lowest surviving server has them."""

    snapshots: SnapshotStore
    left: Mapping[int, bytes]  # The final states of finished workers.
    firsts: Mapping[str, str]  # The first value that worker 0 sent under each name.
    unrepeatable: bool  # Steps cannot be replayed.
    restored: Restored | None  # The checkpoint that the training resumed from.


def states(kept: WorkerStates, world_size: int, versions: Sequence[int]) -> dict[int, bytes]:
    """Return each worker's state for a checkpoint of these versions. Raises PeerLost if a worker could not resume."""
    if kept.unrepeatable:
        raise PeerLost(
            "workers cannot replay the steps since their snapshots: the script makes collective calls "
            "(paceline.mean and the like), or keeps averages of weights"
        )
    by_worker = {}
    snapshot_steps = []
    for worker in range(world_size):
        if worker in kept.left:
            by_worker[worker] = kept.left[worker]
            continue
        state = _snapshot(kept, worker, sum(versions))
        decoded = WorkerSnapshot.decode(state)
        if decoded.max_steps_per_batch != 1:
            raise PeerLost(f"worker-{worker} makes several steps with one batch, or had not requested a second batch")
        snapshot_steps.append(decoded.steps)
        by_worker[worker] = with_replay(state, versions)
    check_whole_rounds(versions, snapshot_steps)
    return by_worker


def _snapshot(kept: WorkerStates, worker: int, updates: int) -> bytes:
    """Return a worker's snapshot or, if it has sent none, the state that it resumed from."""
    snapshot = kept.snapshots.newest(worker, updates)
    if snapshot is None and kept.restored is not None:
        saved = kept.restored.worker_state(worker)
        snapshot = saved if saved and WorkerSnapshot.decode(saved).replay_until is not None else None
    if not snapshot:
        raise PeerLost(f"worker-{worker} has no snapshot to resume from")
    return snapshot


def write_parts(where: CheckpointLocation, parts: Sequence[tuple[int, Part]]) -> list[StoredFile]:
    """Write (ordinal, part) pairs. Raises ValueError for non-finite weights, or a storage error."""
    return [file for ordinal, part in parts for file in part_writer.write_part(part, where, ordinal)]


def commit(
    launch: ProcessSettings,
    root: CheckpointLocation,
    versions: Sequence[int],
    kept: WorkerStates,
    workers: Mapping[int, bytes],
    files: Sequence[StoredFile],
) -> Manifest:
    """Write the workers' states, and then the manifest."""
    step = sum(versions)
    where = lookup.of_step(root, step)
    state_files = [write_state(where, worker, data) for worker, data in sorted(workers.items())]
    manifest = new_manifest(launch, step, versions, launch.spec.server.replicas, kept.firsts, (*files, *state_files))
    where.commit(manifest)
    return manifest
