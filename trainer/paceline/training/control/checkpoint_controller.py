"""Decide when to save, on the control server: on schedule, and before processes exit on SIGTERM."""

import time
from collections.abc import Callable
from functools import partial

from paceline.training.checkpoint.commit import Completion
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.part_report import PartReport
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.schedule import SaveSchedule
from paceline.training.checkpoint.storage import lookup
from paceline.training.control.key_value_store import KeyValueStore, Operations, Requester
from paceline.training.control.membership import Membership
from paceline.training.control.store_requests import AwaitCheckpoint, CheckpointState
from paceline_core.lifecycle.launch import ProcessSettings

ABSENT_SECONDS = 1.0  # After this long without a connection, no further step is expected from a worker.


class CheckpointController:
    """A server's checkpoints. Subclasses deliver the decision to save to the processes that write the parts.

    On a follower shard, or if saving is disabled, it only provides the restored checkpoint. `absent` returns the
    workers whose state is not waited for. `unsaved` returns True if there are updates since the newest checkpoint, and
    `lacks_server` if a server is gone, which prevents any further update.

    The thread that decides an update starts a checkpoint, connection threads deliver its parts, and the main thread
    polls. The termination state needs no lock: callers poll 10 times a second, so the next call sees a change that one
    misses.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        resume_point: ResumePoint,
        membership: Membership,
        store: KeyValueStore,
        record: CheckpointRecord,
        *,
        parts: int,
        absent: Callable[[], set[int]],
        unsaved: Callable[[], bool],
        lacks_server: Callable[[], bool] = lambda: False,
    ) -> None:
        self.restored = resume_point.restored
        self.operations: Operations = {}  # The store requests that this controller answers.
        self._membership = membership
        self._completion: Completion | None = None
        self._knobs = launch.spec.knobs
        self._record = record
        self._unsaved = unsaved
        self._lacks_server = lacks_server
        self._requested = False  # A terminating process waits for a checkpoint of the next update.
        self._stops_all = False  # All workers must stop after that checkpoint.
        self._final_step = 0  # Its step, once it has started.
        self._terminating = dict[int, int]()  # Terminating workers, with their incarnations.
        self._released = dict[int, int]()  # Those of them that may exit.
        policy = launch.spec.checkpoint
        root = lookup.root(launch)
        newest = resume_point.newest
        if policy is not None and root is not None and launch.ordinal == 0:
            self._schedule = SaveSchedule(policy, newest.step if newest else resume_point.step, time.monotonic())
            self._completion = Completion(launch, root, policy.keep, parts, absent, store.firsts, record)
            self.operations[AwaitCheckpoint] = partial(self._answer_ending, self._completion)
        if self.restored is not None:
            record.resumed(self.restored.manifest, parts, len(self.restored.passed_over))
            store.set_firsts(self.restored.manifest.store)
        if newest is not None:
            record.known(newest)

    def _begin_if_due(self, step: int, now: float) -> tuple[bool, bool]:
        """Start a checkpoint of `step` if one is due. Returns whether it started, and whether it is the final one."""
        completion = self._completion
        if completion is None or not (
            self._schedule.due(step, now, self.waits_for_update()) and completion.begin(step)
        ):
            return False, False
        is_final = self._stops_all
        self._requested = False
        if is_final:
            self._final_step = step
        return True, is_final

    def waits_for_update(self) -> bool:
        """Return True if the next update should be saved regardless of the schedule."""
        return self._completion is not None and (self._requested or self._completion.is_owed) and self.idle()

    def add_part(self, ordinal: int, report: PartReport) -> None:
        """Handle a process's report on its part of a save or restore. Raises ProtocolError."""
        if report.progress is not None:
            if report.progress.is_restore or not self.idle():  # The save may have been abandoned.
                self._record.progressed(ordinal, report.step, report.progress)
        elif self._completion is not None:
            self._completion.add_part(ordinal, report)

    def add_worker_state(self, worker: int, step: int, data: bytes | memoryview | str) -> None:
        """Accept a worker's state for the checkpoint of `step`. A string is the reason why there is none."""
        if self._completion is not None:
            self._completion.add_worker_state(worker, step, data)

    def record_dropped(self, worker: int, state: bytes) -> None:
        """Save later checkpoints with `state` for a lost worker that the others continue without."""
        if self._completion is not None:
            self._completion.record_dropped(worker, state)

    def replaced(self, worker: int, snapshot_at: Callable[[int], bytes | None]) -> None:
        """Tell the pending checkpoint that a worker was replaced.

        `snapshot_at` returns the worker's snapshot after a given number of updates.
        """
        if self._completion is not None:
            self._completion.replaced(worker, snapshot_at)

    def worker_state(self, worker: int) -> bytes:
        """Return the state that a worker resumes from, or b"" if there is none. Raises CheckpointDamaged."""
        return self.restored.worker_state(worker) if self.restored else b""

    def final_states(self) -> dict[int, bytes]:
        """Return the final states of the workers that have finished."""
        return self._completion.final_states if self._completion is not None else {}

    def poll(self, snapshot_at: Callable[[int], bytes | None] | None = None) -> None:
        """Poll the pending checkpoint. `snapshot_at` returns the snapshot to use for a long-idle worker."""
        if self._completion is not None:
            self._completion.poll()
            if snapshot_at is not None:
                self._completion.use_snapshots(snapshot_at)

    def saved(self, manifest: Manifest, seconds: float) -> None:
        """Record a checkpoint that was completed outside the schedule, for example after a server was lost."""
        if self._completion is not None:
            self._completion.saved(manifest, seconds)

    def idle(self) -> bool:
        """Return True if no checkpoint is in progress."""
        return self._completion is None or not self._completion.busy

    def can_exit(self) -> bool:
        """Return True if a terminating server can exit, which also ends the others. Otherwise request a checkpoint."""
        if self._completion is None:
            return True
        if self._final_step:
            return self.idle() or self._cannot_complete(self._completion)
        if self._nothing_to_wait_for(self._completion):
            return True
        self._stops_all = True
        self._requested = True
        return False

    def terminating(self) -> set[int]:
        """Return the terminating workers, including those that have exited and are not replaced yet."""
        return self._not_replaced(self._terminating)

    def _not_replaced(self, incarnations: dict[int, int]) -> set[int]:
        return {w for w, incarnation in incarnations.copy().items() if self._membership.is_newest(w, incarnation)}

    def _answer_ending(self, completion: Completion, requester: Requester, request: AwaitCheckpoint) -> CheckpointState:
        """Tell a worker whether the checkpoint of `request.step`, for which it has sent its state, has finished.

        A terminating worker that has sent no state passes step 0 to request a checkpoint. `over` then means that there
        is none to wait for.
        """
        step = request.step
        over = False
        if request.ends:
            self._terminating[requester.worker] = requester.incarnation
        if step:
            over = not completion.makes(step)
        elif request.ends:
            over = self._nothing_to_wait_for(completion)
            # If one is in progress, this worker is either asked for its state or asks again.
            if not over and not completion.busy:
                if not self._knobs.replaces_alone:
                    self._stops_all = True
                self._requested = True
        if over and request.ends:
            self._released[requester.worker] = requester.incarnation
        return CheckpointState(over, self._record.step)

    def _cannot_complete(self, completion: Completion) -> bool:
        """Return True if the pending checkpoint needs a worker that is gone, and cannot be saved without it."""
        _, absent = self._membership.presence(ABSENT_SECONDS)
        return not self._knobs.saves_without and completion.waits_for(absent)

    def _nothing_to_wait_for(self, completion: Completion) -> bool:
        """Return True if there is nothing to save, or if a process that the next update needs is gone."""
        if completion.busy:
            return self._cannot_complete(completion)
        present, absent = self._membership.presence(ABSENT_SECONDS)
        # Forked data loader processes may keep an exited worker's connections open for a few seconds.
        released = self._not_replaced(self._released)
        lacks_worker = bool(absent | released) and not self._knobs.saves_without
        return not self._unsaved() or not present - released or lacks_worker or self._lacks_server()

    def close(self) -> None:
        """Finish the writes in progress."""
        if self._completion is not None:
            self._completion.close()
