"""A worker's snapshot: everything but the model that it needs to resume. It is captured between optimizer steps."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Self

import torch

from paceline.training.data.position import DataPosition, Run, discarded_positions_of
from paceline.training.model import state_values

Progress = tuple[int, int | None]  # An epoch, and the batches received in it (None for all).
START = DataPosition(epoch=0, given=0)


@dataclass(frozen=True, kw_only=True)
class WorkerSnapshot:
    """One worker's progress, random state and registered objects. Lists have one entry per optimizer group."""

    rank: int | None = None
    world_size: int | None = None  # The number of workers that shared the data.
    learner_size: int = 1  # The number of processes that make the same steps.
    data_ranks: list[int] | None = None  # For a sharded model, the workers that this one divides the data with.

    steps: list[int]
    local_steps: int = 0  # Steps of the script's own optimizer, if the servers count only rounds.
    max_steps_per_batch: int = 0
    ring_counts: list[tuple[int, int]] = field(default_factory=list)  # Gradient reductions and buffer broadcasts.
    replay_until: list[int] | None = None  # The last applied steps, if the snapshot is older than its checkpoint.

    dataset: int | None = None  # The dataset that yielded the last batch.
    between_iterations: bool = False
    positions: dict[int, DataPosition]
    discarded: list[Run] = field(default_factory=list)  # The final positions of datasets that the script dropped.
    loader_states: dict[int, list[dict[str, Any]]] | None = None  # Per dataset with a stateful loader; see LoaderState.
    worker_progress: dict[int, list[Progress]] | None = None  # Per dataset and worker; set by `merge`.
    loops: dict[str, Any] | None = None  # See LoopHistory.
    update_spacings: dict[int, dict[str, int]] | None = None  # Per optimizer group; see Spacing.
    epoch_loop: str | None = None  # The key of the paceline.epochs loop at whose end it was captured.
    stops_loop: bool | None = None  # It was captured where the script left a loop, to train on in another.
    record: dict[str, Any] | None = None  # See RunRecord. Only checkpoints have one.

    random: dict[str, Any] = field(default_factory=dict)
    random_at_epoch_end: dict[str, Any] | None = None
    objects: dict[str, Any] = field(default_factory=dict)  # The states of those passed to paceline.state().
    param_groups: list[list[dict[str, Any]]] = field(default_factory=list)
    requires_grad: list[list[bool]] = field(default_factory=list)
    initial_state_digests: list[str] | None = None  # See LoadedStates.
    # See OptimizerExtras. Only checkpoints have them. With a whole model, the list is empty except on worker 0.
    optimizer_extras: list[dict[str, Any]] | None = None

    # The script's changes after the step, by tensor index. The checkpoint's weights do not include them.
    changed_parameters: list[dict[int, torch.Tensor]] = field(default_factory=list)
    changed_untrained: dict[int, torch.Tensor] = field(default_factory=dict)
    loaded_optimizer_states: list[dict[int, dict[str, Any]] | None] = field(default_factory=list)

    # With local steps. These are as large as the model, so only checkpoints have them, not snapshots for replacements.
    local_optimizer: dict[str, Any] | None = None  # The state of the script's own optimizer.
    local_round: dict[str, Any] | None = None  # What the worker has not sent to the servers yet.

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Read a snapshot in checkpoint format 1."""
        stored = state_values.decode(data)
        values = {name: stored[key] for name, key in STORED_KEYS.items() if key in stored}
        values["positions"] = {number: DataPosition.from_stored(each) for number, each in values["positions"].items()}
        return cls(**values)

    def encode(self) -> bytes:
        """Serialize the snapshot. Raises TypeError if a registered object's state is not plain data."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        values["positions"] = {number: position.to_stored() for number, position in self.positions.items()}
        return state_values.encode({STORED_KEYS[name]: value for name, value in values.items() if value is not None})

    def without_local_state(self) -> Self:
        """Return the snapshot without its model-sized parts."""
        return replace(self, local_optimizer=None, local_round=None)

    def discarded_positions(self) -> dict[int, DataPosition]:
        """Return the final position of each discarded dataset."""
        return {
            number: DataPosition.from_stored(position) for number, position in discarded_positions_of(self.discarded)
        }

    def positions_for(self, world_size: int) -> dict[int, DataPosition]:
        """Return where each dataset resumes with this many workers. Raises UsageError if it cannot be resharded."""
        positions = self.discarded_positions() | self.positions
        if (progress := self.worker_progress) is not None:
            return {
                n: each.for_uneven_resharding(progress[n]) if n in progress else each for n, each in positions.items()
            }
        if self.world_size is not None and self.world_size != world_size:
            return {number: position.for_resharding(self.world_size) for number, position in positions.items()}
        return positions


STORED_KEYS = {
    "rank": "worker",
    "world_size": "workers",
    "learner_size": "learner",
    "data_ranks": "data_ranks",
    "steps": "numbers",
    "local_steps": "steps",
    "max_steps_per_batch": "most_steps",
    "ring_counts": "shared",
    "replay_until": "reached",
    "dataset": "asker",
    "between_iterations": "begins",
    "positions": "data",
    "discarded": "ended",
    "loader_states": "loader_states",
    "worker_progress": "places",
    "loops": "loops",
    "update_spacings": "update_spacings",
    "epoch_loop": "epoch_loop",
    "stops_loop": "stops_loop",
    "record": "record",
    "random": "random",
    "random_at_epoch_end": "at_end",
    "objects": "states",
    "param_groups": "groups",
    "requires_grad": "trains",
    "initial_state_digests": "loaded",
    "optimizer_extras": "optimizer_extras",
    "changed_parameters": "changed",
    "changed_untrained": "untrained",
    "loaded_optimizer_states": "given",
    "local_optimizer": "local_optimizer",
    "local_round": "local_round",
}


def learner_size(states: Iterable[bytes]) -> int | None:
    """Return the number of processes per learner from the first non-empty state, or None if all are empty."""
    state = next(filter(None, states), None)
    return WorkerSnapshot.decode(state).learner_size if state else None


def with_replay(state: bytes, steps: Sequence[int]) -> bytes:
    """Turn a lost worker's snapshot into one that replays up to `steps`, each optimizer's last applied step."""
    return replace(WorkerSnapshot.decode(state), replay_until=list(steps)).encode()


def merge(state_of: Callable[[int], bytes], workers: int) -> bytes:
    """Merge the snapshots of workers that did not wait for each other, to resume with a different number of workers.

    The result is the snapshot of the worker that was furthest behind, plus every worker's data position. A worker with
    an empty state had no data left. States are read one at a time, because each may be as large as the model.
    """
    states = ((rank, state_of(rank)) for rank in range(workers))
    decoded = {rank: WorkerSnapshot.decode(state).without_local_state() for rank, state in states if state}
    if not decoded:
        return b""
    discarded = {rank: snapshot.discarded_positions() for rank, snapshot in decoded.items()}
    discarded_by_all = set.intersection(*map(set, discarded.values()))
    positions = {
        rank: {number: each for number, each in discarded[rank].items() if number not in discarded_by_all}
        | snapshot.positions
        for rank, snapshot in decoded.items()
    }
    datasets = {number: replace(each, looks={}) for own in positions.values() for number, each in own.items()}

    def progress(rank: int) -> tuple[list[tuple[int, int]], int]:
        own = [positions[rank].get(number, START) for number in sorted(datasets)]
        return [(each.epoch + (each.given is None), each.given or 0) for each in own], sum(decoded[rank].steps)

    behind = min(decoded, key=progress)
    by_dataset = {number: _worker_progress(positions, number, workers) for number in datasets}
    leader = state_of(behind - behind % decoded[behind].learner_size)  # It saves the optimizer state of its learner.
    return replace(
        decoded[behind],
        positions=datasets | positions[behind],
        worker_progress=by_dataset,
        local_optimizer=WorkerSnapshot.decode(leader).local_optimizer if leader else None,
    ).encode()


def _worker_progress(positions: Mapping[int, Mapping[int, DataPosition]], dataset: int, workers: int) -> list[Progress]:
    finished = DataPosition(max(own[dataset].epoch for own in positions.values() if dataset in own), None)
    found = [positions[rank].get(dataset, START) if rank in positions else finished for rank in range(workers)]
    return [(position.epoch, position.given) for position in found]
