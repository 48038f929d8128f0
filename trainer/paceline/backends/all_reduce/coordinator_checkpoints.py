"""Checkpointing on the all-reduce coordinator: it tells workers when to save, and completes the checkpoints.

Every worker has the same model and could save alone, so they only need to agree on the step. Each answer names the step
after which to ask next, and all workers get the same answer as the first. No other step waits for the coordinator.

A worker that waits to join the ring is admitted in the same way, after a step that all agree on.
"""

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from paceline.checkpoint.commit import Completion
from paceline.checkpoint.controller import Completing
from paceline.checkpoint.final_save import LastSave
from paceline.checkpoint.resume_point import Beginning
from paceline.checkpoint.schedule import SaveSchedule
from paceline.checkpoint.storage import folder_probe, lookup
from paceline.control.key_value_store import Asker, KeyValueStore
from paceline.control.membership import Membership
from paceline.telemetry.server.checkpoint_record import CheckpointRecord
from paceline_core.launch import Launch


class RingCheckpoints(Completing):
    """The coordinator's checkpointing. Raises CheckpointDamaged or UsageError if the training cannot resume."""

    def __init__(
        self,
        launch: Launch,
        membership: Membership,
        store: KeyValueStore,
        record: CheckpointRecord,
        another_has_come: Callable[[], bool] = lambda: False,
    ) -> None:
        beginning = Beginning.of(launch)
        self._restored = beginning.restored
        self._membership = membership
        self._another_has_come = another_has_come
        if beginning.probe is not None:
            store.keys.set(folder_probe.KEY, beginning.probe.encode())
        self._lock = threading.Lock()
        step = self._restored.manifest.step if self._restored else 0
        self._begins_at = step
        self._answered = step
        self._answer = _answer(step + 1)
        policy = launch.spec.checkpoint
        root = lookup.root(launch)
        newest = beginning.newest
        if policy is not None and root is not None:
            self._schedule = SaveSchedule(policy, newest.step if newest else step, time.monotonic())
            self._completion = Completion(
                launch, root, policy.keep, launch.world_size, membership.absent, store.firsts, record
            )
            self._last_save = last_save = LastSave(
                self._completion, membership, launch.spec.knobs, record, lambda: self._answered > self._begins_at
            )
            store.offer({"ending": last_save.answer})
        beginning.tell(record, store)
        if newest is not None:
            record.known(newest)
        store.offer({"save": self._save, "saved": self._saved, "resume": self._resume})

    def go_on(self, entry: Mapping[str, Any]) -> None:
        """Restore a worker's last request to the lost coordinator, and the answer that it got.

        Other workers may still be waiting for the same answer. A checkpoint that was in progress is skipped.
        """
        step = int(entry["step"])
        answer = entry["answer"]
        common_answer = _answer(
            int(answer["ask_after"]), bool(answer["save"]), bool(answer["last"]), bool(answer["meet"])
        )
        with self._lock:
            if step >= self._answered:
                self._answered, self._answer = step, common_answer
                if self._completion is not None:
                    self._schedule.go_on(step, time.monotonic())

    def _save(self, _: Asker, ask: dict[str, Any]) -> dict[str, Any]:
        """Tell a worker whether to save or rebuild the ring after a step, and after which step to ask again."""
        step = int(ask["step"])
        with self._lock:
            if step > self._answered and self._completion is not None and self._last_save is not None:
                now = time.monotonic()
                can_save = not self._membership.without  # Every worker must write a part.
                due = can_save and self._schedule.due(step, now, self._last_save.due())
                saves = due and self._completion.begin(step)
                last = saves and self._last_save.begun(step)
                meet = not saves and self._another_has_come()
                self._answer = _answer(self._schedule.next_question(step, now), saves, last, meet)
                self._answered = step
            elif step != self._answered:
                raise ValueError(f"a question about step {step} after one about {self._answered}")
            return self._answer

    def _saved(self, asker: Asker, ask: dict[str, Any]) -> None:
        """Handle a worker's report that it wrote its part or failed to."""
        if self._completion is not None:
            self._completion.hear_part(asker.worker, ask["part"])

    def _resume(self, *_: object) -> str | None:
        """Return the location of the checkpoint that the training resumes from, if any."""
        return self._restored.place.absolute if self._restored else None


def _answer(ask_after: int, save: bool = False, last: bool = False, meet: bool = False) -> dict[str, Any]:
    return {"save": save, "ask_after": ask_after, "last": last, "meet": meet}
