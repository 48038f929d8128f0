"""The checkpoint code that shard 0 and the coordinator share: both complete checkpoints, if saving is enabled."""

from collections.abc import Callable

from paceline.checkpoint.commit import Completion
from paceline.checkpoint.final_save import LastSave
from paceline.checkpoint.manifest import Manifest
from paceline.checkpoint.restore import Restored


class Completing:
    """A process that may complete checkpoints. Subclasses set `_restored` and, if they do, the other two attributes."""

    _restored: Restored | None = None
    _completion: Completion | None = None
    _last_save: LastSave | None = None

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
        return self._restored.worker_state(worker) if self._restored else b""

    @property
    def restored(self) -> Restored | None:
        """Return the checkpoint that the training resumed from."""
        return self._restored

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
