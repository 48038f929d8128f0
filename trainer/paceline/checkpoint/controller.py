"""Schedule and complete checkpoints, on shard 0 or the coordinator."""

import time
from collections.abc import Callable, Mapping
from typing import Any

from paceline.checkpoint.commit import Completion
from paceline.checkpoint.final_save import LastSave
from paceline.checkpoint.manifest import Manifest
from paceline.checkpoint.resume_point import Beginning
from paceline.checkpoint.schedule import SaveSchedule
from paceline.checkpoint.storage import lookup
from paceline.control.key_value_store import KeyValueStore, Operation
from paceline.control.membership import Membership
from paceline.telemetry.server.checkpoint_record import CheckpointRecord
from paceline_core.launch import Launch


class CheckpointController:
    """A server's checkpoints. Subclasses deliver the decision to save to the processes that write the parts.

    On a follower shard, or if saving is disabled, it only provides the restored checkpoint. `absent` returns the
    workers whose state is not waited for. For `unsaved` and `lacks_server`, see LastSave.
    """

    def __init__(
        self,
        launch: Launch,
        beginning: Beginning,
        membership: Membership,
        store: KeyValueStore,
        record: CheckpointRecord,
        *,
        parts: int,
        absent: Callable[[], set[int]],
        unsaved: Callable[[], bool],
        lacks_server: Callable[[], bool] = lambda: False,
    ) -> None:
        self.restored = beginning.restored
        self.operations: dict[str, Operation] = {}  # The store requests that this controller answers.
        self._membership = membership
        self._completion: Completion | None = None
        self._last_save: LastSave | None = None
        policy = launch.spec.checkpoint
        root = lookup.root(launch)
        newest = beginning.newest
        if policy is not None and root is not None and launch.ordinal == 0:
            self._schedule = SaveSchedule(policy, newest.step if newest else beginning.step, time.monotonic())
            self._completion = Completion(launch, root, policy.keep, parts, absent, store.firsts, record)
            self._last_save = LastSave(self._completion, membership, launch.spec.knobs, record, unsaved, lacks_server)
            self.operations["ending"] = self._last_save.answer
        if self.restored is not None:
            record.resumed(self.restored.manifest, beginning.seconds, len(self.restored.passed_over))
            store.set_firsts(self.restored.manifest.store)
        if newest is not None:
            record.known(newest)

    def _begin_if_due(self, step: int, now: float) -> tuple[bool, bool]:
        """Start a checkpoint of `step` if one is due. Returns whether it started, and whether it is the final one."""
        if self._completion is None or self._last_save is None:
            return False, False
        started = self._schedule.due(step, now, self._last_save.due()) and self._completion.begin(step)
        return started, started and self._last_save.begun(step)

    def waits_for_update(self) -> bool:
        """Return True if a checkpoint is wanted after the next update, however long that takes."""
        return self._last_save is not None and self._last_save.due()

    def hear_part(self, ordinal: int, value: Mapping[str, Any]) -> None:
        """Handle a process's report that it wrote its part or failed to. Raises ProtocolError."""
        if self._completion is not None:
            self._completion.hear_part(ordinal, value)

    def hear_worker(self, worker: int, step: int, data: bytes | memoryview | str) -> None:
        """Accept a worker's state for the checkpoint of `step`. A string is the reason why there is none."""
        if self._completion is not None:
            self._completion.hear_worker(worker, step, data)

    def gone_without(self, worker: int, state: bytes) -> None:
        """Save later checkpoints with `state` for a lost worker that the others continue without."""
        if self._completion is not None:
            self._completion.gone_without(worker, state)

    def replaced(self, worker: int, place: Callable[[int], bytes | None]) -> None:
        """Handle a worker's replacement. `place` returns the worker's snapshot after a given number of updates."""
        if self._completion is not None:
            self._completion.replaced(worker, place)

    def worker_state(self, worker: int) -> bytes:
        """Return the state that a worker resumes from, or b"" if there is none. Raises CheckpointDamaged."""
        return self.restored.worker_state(worker) if self.restored else b""

    def ended_with(self) -> dict[int, bytes]:
        """Return the final states of the workers that have finished."""
        return self._completion.ended_with if self._completion is not None else {}

    def look(self, place: Callable[[int], bytes | None] | None = None) -> None:
        """Poll the pending checkpoint. `place` returns the snapshot to use for a worker that has long been idle."""
        if self._completion is not None:
            self._completion.look()
            if place is not None:
                self._completion.take_places(place)

    def saved(self, manifest: Manifest, seconds: float) -> None:
        """Record a checkpoint that was completed outside the schedule, for example after a server was lost."""
        if self._completion is not None:
            self._completion.saved(manifest, seconds)

    def idle(self) -> bool:
        """Return True if no checkpoint is in progress."""
        return self._completion is None or not self._completion.busy

    def may_end(self) -> bool:
        """Return True if this terminating process has no checkpoint to wait for."""
        return self._last_save is None or self._last_save.may_end()

    def told_to_end(self) -> set[int]:
        """Return the terminating workers that are still waiting for a checkpoint."""
        return set() if self._last_save is None else self._last_save.told()

    def ever_told_to_end(self) -> set[int]:
        """Return the terminating workers, including those that have already exited."""
        return set() if self._last_save is None else self._last_save.ever_told()

    def close(self) -> None:
        """Finish the writes in progress."""
        if self._completion is not None:
            self._completion.close()
