"""Checkpointing on a parameter server: resume at startup, and save during the training."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from paceline.backends.parameter_server.server.executor import Executor
from paceline.backends.parameter_server.server.restore import fill
from paceline.backends.parameter_server.server.shard import Shard
from paceline.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.checkpoint import part_writer
from paceline.checkpoint.commit import Completion
from paceline.checkpoint.controller import Completing
from paceline.checkpoint.final_save import LastSave
from paceline.checkpoint.part_writer import Part, PartWriter
from paceline.checkpoint.resume_point import Beginning
from paceline.checkpoint.schedule import SaveSchedule, StepEnds
from paceline.checkpoint.storage import lookup
from paceline.control.key_value_store import KeyValueStore
from paceline.control.membership import Membership
from paceline.model import weights
from paceline.telemetry.server.checkpoint_record import CheckpointRecord
from paceline_core.events import Action, Apply, Event, Save
from paceline_core.launch import Launch

# Returns the function that issues an order for the given optimizer group.
OrderOf = Callable[[int], Callable[[Event, Sequence[Action]], None]]


class Checkpointing(Completing):
    """The checkpointing of one shard. Shard 0 also completes each checkpoint.

    `executors` is keyed by optimizer group. `tell` reports a written part to shard 0, and is None on shard 0 itself.
    """

    def __init__(
        self,
        launch: Launch,
        beginning: Beginning,
        executors: Mapping[int, Executor],
        membership: Membership,
        store: KeyValueStore,
        tell: Callable[[dict[str, Any]], None] | None,
        record: CheckpointRecord,
        lacks_server: Callable[[], bool] = lambda: False,
    ) -> None:
        self._executors = executors
        place = lookup.root(launch)
        spec = launch.spec
        self._membership = membership
        self._waits = spec.replaces_alone and spec.knobs.waits_for_all
        self._step_ends = StepEnds(mixed=not spec.knobs.waits_for_all)
        self._restored = restored = beginning.restored
        self._versions = dict(enumerate(restored.manifest.versions)) if restored else {}
        self._writer: PartWriter | None = None
        if spec.checkpoint is not None and place is not None:
            if tell is None:
                self._completion = completion = Completion(
                    launch,
                    place,
                    spec.checkpoint.keep,
                    spec.server.replicas,
                    membership.not_waited_for if self._waits else membership.absent,
                    store.firsts,
                    record,
                )
                self._last_save = last_save = LastSave(
                    completion,
                    membership,
                    spec.knobs,
                    record,
                    # With local steps, workers may have made progress since the last update.
                    lambda: spec.knobs.local is not None or sum(self._versions.values()) > record.step,
                    lacks_server,
                )
                store.offer({"ending": last_save.answer})
                self._schedule = SaveSchedule(spec.checkpoint, restored.manifest.step if restored else 0, _now())
                tell = lambda value: completion.hear_part(0, value)  # noqa: E731 - it is used once
            self._writer = PartWriter(launch.ordinal, place, tell)
        beginning.tell(record, store)

    @property
    def begins_at(self) -> int:
        """Return the step of the checkpoint that the training resumes from, or 0 on a fresh run."""
        return self._restored.manifest.step if self._restored else 0

    def begins_with(self, step: int) -> int:
        """Try to switch to shard 0's checkpoint of `step`, and return the step that this shard resumes from."""
        if self._restored is not None and self.begins_at != step:
            self._restored.follow(step)
        return self.begins_at

    def version(self, pair: int) -> int:
        """Return an optimizer group's starting version."""
        return self._restored.version(pair) if self._restored else 0

    def prepare(self, executor: Executor, pair: int) -> bool:
        """Restore an optimizer group's shard. Returns False if there is nothing to restore.

        Raises ModelMismatch, CheckpointDamaged.
        """
        if self._restored is None or self._restored.lacks(pair):
            return False
        fill(executor, self._restored, pair)
        return True

    def after(self, pair: int, event: Event, actions: Sequence[Action], order_of: OrderOf) -> Sequence[Action]:
        """Return the actions, plus a Save if a checkpoint is due and this update completes a step. Shard 0 only.

        The other optimizer groups get their Save at the same moment, each through its own sequencer.
        """
        versions = [a.version for a in actions if isinstance(a, Apply)]
        if self._completion is None or self._last_save is None or not versions:
            return actions
        self._versions[pair] = max(versions)
        pairs = list(self._executors)
        if not self._step_ends.with_update(pair, pairs) or not self._has_all(actions):
            return actions
        step = sum(self._versions.values())
        if not (self._schedule.due(step, _now(), self._last_save.due()) and self._completion.begin(step)):
            return actions
        last = self._last_save.begun(step)
        for other in sorted({*pairs} - {pair}):
            order_of(other)(event, (Save(step, len(pairs), asks=False, last=last),))
        return (*actions, Save(step, len(pairs), asks=True, last=last))

    def _has_all(self, actions: Sequence[Action]) -> bool:
        """Return False for an update that a replacement makes alone while it catches up with waiting workers.

        The others would send their states for a later step, which a checkpoint taken now would not contain.
        """
        pushed = {push.worker for a in actions if isinstance(a, Apply) for push in a.pushes}
        here = set(range(self._membership.world_size)) - self._membership.not_waited_for()
        return not self._waits or here <= pushed

    def waits_for_update(self) -> bool:
        """Return True if a checkpoint is wanted after the next update, however long that takes."""
        return self._last_save is not None and self._last_save.due()

    def copy(self, pair: int, executor: Executor, save: Save) -> None:
        """Copy an optimizer group's part and queue it for writing. Runs on the executor thread, which does not wait."""
        if self._writer is not None:
            self._writer.write(save.step, part_writer.attempt(lambda: _copied(executor, pair, save)))

    def hear_shard(self, ordinal: int, value: Mapping[str, Any]) -> None:
        """Handle another shard's report about its part. Shard 0 only. Raises ProtocolError."""
        if self._completion is not None:
            self._completion.hear_part(ordinal, value)

    def close(self) -> None:
        """Finish the writes in progress."""
        if self._writer is not None:
            self._writer.close()
        super().close()


def _now() -> float:
    return time.monotonic()


def _copied(executor: Executor, pair: int, save: Save) -> Part:
    return copied(executor.shard, executor.untrained, executor.version, pair, save)


def copied(shard: Shard, untrained: UntrainedTensors, version: int, pair: int, save: Save) -> Part:
    """Return a copy of a shard's current state as one optimizer group's part of a checkpoint."""
    tensors = {name: part_writer.copy(tensor) for name, tensor in shard.state().items()}
    state = [(cut, {k: part_writer.copy(v) for k, v in values.items()}) for cut, values in shard.optimizer_states()]
    signature = None
    if shard.ordinal == 0:
        tensors |= weights.untrained_tensors(shard.signature, untrained.all())
        signature = shard.signature.to_json()
    return Part(save.step, pair, save.pairs, version, tensors, state, signature)
