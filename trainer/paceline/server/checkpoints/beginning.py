"""What shard 0 and its followers, or a coordinator, begin with: a checkpoint, or nothing."""

import time
from contextlib import suppress
from dataclasses import dataclass

from paceline.checkpoints import finding, folder_probe
from paceline.checkpoints.checkpoint_manifest import Manifest
from paceline.checkpoints.checkpoint_place import CheckpointPlace
from paceline.checkpoints.restoring import Restored
from paceline.server.membership.key_value_store import KeyValueStore
from paceline.server.observability.checkpoint_record import CheckpointRecord
from paceline_core.errors import CheckpointDamaged, StoreRefused, StoreUnreachable, UsageError
from paceline_core.launch import NEWEST, Launch


@dataclass(frozen=True)
class Beginning:
    """What a shard begins with: a checkpoint, which was read in so many seconds, or nothing."""

    restored: Restored | None
    seconds: float
    newest: Manifest | None = None  # of a coordinator in a lost one's place, what is saved since
    probe: str | None = None  # What the other writers must see in the checkpoint folder.

    @classmethod
    def of(cls, launch: Launch) -> "Beginning":
        """Look before anything else is begun.

        Raises CheckpointDamaged, StoreUnreachable, and UsageError for what does not fit or an unusable folder.
        """
        if launch.in_place:
            return _in_place(launch)
        place, began = finding.root(launch), time.monotonic()
        if place is not None and launch.ordinal == 0:
            if launch.resume is None:
                _demand_own(place)
            place.demand_usable()
            with suppress(OSError):  # saving says it
                finding.discard_unfinished(place)
        restored = Restored.of(launch)
        if restored is not None and launch.ordinal == 0 and _are_others(restored, launch):
            _give_to_others(restored, launch)
        seconds = time.monotonic() - began
        probe = folder_probe.publish(launch, resumes=restored is not None) if launch.ordinal == 0 else None
        return cls(restored, seconds, probe=probe)

    def tell(self, record: CheckpointRecord, store: KeyValueStore) -> None:
        """Tell of the checkpoint, and what worker 0 had said first in the run that saved it."""
        if self.restored is not None:
            record.resumed(self.restored.manifest, self.seconds, len(self.restored.passed_over))
            store.set_firsts(self.restored.manifest.store)


def _in_place(launch: Launch) -> Beginning:
    """Workers go on, and need no checkpoint: what cannot be read now is not known, and what they write stays."""
    place, newest, restored = finding.root(launch), None, None
    with suppress(CheckpointDamaged, StoreRefused, StoreUnreachable, OSError):
        newest = None if place is None else finding.newest(place.at_once(), reads=False)
    with suppress(CheckpointDamaged, StoreRefused, StoreUnreachable, OSError):
        if launch.resume == NEWEST:
            restored = None if newest is None else Restored(*newest)
        elif launch.resume is not None:
            restored = Restored(finding.place_of(launch.resume).at_once())
    return Beginning(restored, 0.0, None if newest is None else newest[1])


def _are_others(restored: Restored, launch: Launch) -> bool:
    """Whether another number of workers goes on, or as many of which others make the same steps."""
    workers, learner = restored.manifest.workers, launch.spec.knobs.learner
    if workers != launch.world_size or learner == 1:
        return workers != launch.world_size
    from paceline.checkpoints import worker_states  # late: it needs torch, and a coordinator does not

    return worker_states.learner(map(restored.worker_state, range(workers))) not in (learner, None)


def _give_to_others(restored: Restored, launch: Launch) -> None:
    """Another number of workers goes on, where all were together, or each was at a place of its own.

    Raises UsageError where one was behind the others.
    """
    from paceline.checkpoints import state_values, worker_states  # late: they need torch, and a coordinator does not

    states, together = list[bytes](), launch.spec.knobs.waits_for_all
    for worker in range(restored.manifest.workers):
        states.append(restored.worker_state(worker))
        state = state_values.decode(states[-1]) if states[-1] else {"numbers": restored.manifest.versions}
        is_behind = together and tuple(state["numbers"]) != tuple(restored.manifest.versions)
        if worker_states.REACHED in state or is_behind:
            raise UsageError(
                f"the checkpoint {restored.place} was saved with {restored.manifest.workers} workers, of which "
                f"worker-{worker} has steps to make again, because a worker or a server was lost: go on with the same "
                "replicas and processes of each until the next checkpoint"
            )
    if not together:
        restored.common_state = worker_states.common(states)


def _demand_own(place: CheckpointPlace) -> None:
    """A training that begins at its beginning neither mixes its checkpoints with those of another, nor removes them."""
    try:
        found = place.complete()
    except OSError:
        return  # nor can it be written to, and saving says why
    if found:
        raise UsageError(
            f"spec.checkpoint: {place} has checkpoints of another run: set spec.checkpoint.resume to Auto to go on "
            "from them, or choose another folder or another name for the training"
        )
