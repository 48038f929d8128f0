"""Checkpointing on the all-reduce coordinator: it tells workers when to save, and completes the checkpoints.

Every worker has the same model and could save alone, so they only need to agree on the step. Each answer names the step
after which to ask next, and all workers get the same answer as the first. No other step waits for the coordinator.
Optimizers that step after one backward pass need no other worker, so a worker can be several answers ahead.

A worker that waits to join the ring is admitted in the same way, after a step that all agree on.

Workers ask, because a flag in the reduction would make the CPU wait for the GPU at every step, and a notification could
reach one worker too late.
"""

import threading
import time
from collections.abc import Callable

from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.storage import folder_probe
from paceline.training.control import store_requests as requests
from paceline.training.control.checkpoint_controller import CheckpointController
from paceline.training.control.journal import SAVE_ANSWERS, StepAnswered
from paceline.training.control.key_value_store import KeyValueStore, Requester
from paceline.training.control.membership import Membership, worker_names
from paceline.training.control.store_requests import AfterStep
from paceline_core.errors import PeerLost
from paceline_core.lifecycle import limits
from paceline_core.lifecycle.launch import ProcessSettings

ANSWER_SECONDS = 1.0  # A worker that waits for the others to read gets an answer this often.


class CoordinatorCheckpoints(CheckpointController):
    """The coordinator's checkpointing. Raises CheckpointDamaged or UsageError if the training cannot resume.

    Each store connection's thread asks for its worker, and the first to ask about a step decides under the lock.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        membership: Membership,
        store: KeyValueStore,
        record: CheckpointRecord,
        has_replacement: Callable[[], bool] = lambda: False,
    ) -> None:
        resume_point = ResumePoint.of(launch)
        super().__init__(
            launch,
            resume_point,
            membership,
            store,
            record,
            parts=launch.world_size,
            absent=membership.absent,
            unsaved=lambda: self._answered > resume_point.step,
        )
        self._has_replacement = has_replacement
        self._launch = launch
        self._reading: dict[int, set[int]] = {}  # By optimizer group, the workers that are reading the checkpoint.
        self._lock = threading.Lock()
        self._answered = resume_point.step
        self._answers = {
            resume_point.step: AfterStep(save=False, ask_after=resume_point.step + 1, last=False, meet=False)
        }  # By step.
        self.operations |= {
            requests.StepEnded: self._save,
            requests.PartSaved: self._saved,
            requests.ResumeLocation: self._resume,
            requests.AwaitRestore: self._have_all_read,
        }
        if resume_point.probe is not None:
            store.keys.set(folder_probe.KEY, resume_point.probe.encode())

    def restore(self, entry: StepAnswered) -> None:
        """Restore an answer that a worker got from the lost coordinator after one of its last steps.

        Other workers may still be waiting for the same answer. A checkpoint that was in progress is skipped.
        """
        step = entry.step
        with self._lock:
            self._keep(step, entry.answer)
            if step == self._answered and self._completion is not None:
                self._schedule.restore(step, time.monotonic())

    def _save(self, _: Requester, request: requests.StepEnded) -> AfterStep:
        """Tell a worker whether to save or rebuild the ring after a step, and after which step to ask again."""
        step = request.step
        with self._lock:
            if step > self._answered and self._completion is not None:
                now = time.monotonic()
                # Every worker must write a part.
                saves, last = (False, False) if self._membership.dropped else self._begin_if_due(step, now)
                meet = not saves and self._has_replacement()
                self._keep(step, AfterStep(saves, self._schedule.next_poll(step, now), last, meet))
            elif step not in self._answers:
                raise ValueError(f"a save request for step {step} arrived after the one for step {self._answered}")
            return self._answers[step]

    def _keep(self, step: int, answer: AfterStep) -> None:
        self._answers[step] = answer
        self._answered = max(self._answered, step)
        if len(self._answers) > SAVE_ANSWERS:
            del self._answers[min(self._answers)]

    def _saved(self, requester: Requester, request: requests.PartSaved) -> None:
        self.add_part(requester.worker, request.part)

    def _have_all_read(self, requester: Requester, request: requests.AwaitRestore) -> bool:
        """Wait briefly, and return True once a worker may continue after reading its share of the checkpoint.

        The next collective has a fixed timeout, so workers wait here as long as others make progress with reading. If a
        process is lost, that collective reports it.
        """
        membership = self._membership
        with membership.changed:
            reading = self._reading.setdefault(request.group, set(range(self._launch.world_size)))
            reading.discard(requester.worker)
            if not reading:
                membership.changed.notify_all()
            if self._launch.in_place or membership.wait_or_fail(lambda: not reading, ANSWER_SECONDS, requester.channel):
                return True
            if membership.presence(0.0)[1] or membership.exited() or membership.left or membership.replacements:
                return True
            limit = self._launch.start_limit
            if time.monotonic() > self._record.advanced + limit:
                raise PeerLost(f"{worker_names(reading)} read nothing of the checkpoint for {limits.words(limit)}")
            return False

    def _resume(self, *_: object) -> str | None:
        """Return the location of the checkpoint that the training resumes from, if any."""
        return self.restored.place.absolute if self.restored else None
