"""Checkpointing on a parameter server: resume at startup, and save during the training."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.restore import fill
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.table_checkpoints import TableWriter
from paceline.training.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.training.checkpoint import frozen_files, part_writer, weights
from paceline.training.checkpoint.part_report import PartReport
from paceline.training.checkpoint.part_writer import Part, PartWriter
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.record import CheckpointRecord
from paceline.training.checkpoint.resume_point import ResumePoint
from paceline.training.checkpoint.schedule import StepEnds
from paceline.training.checkpoint.storage import lookup
from paceline.training.control.checkpoint_controller import CheckpointController
from paceline.training.control.key_value_store import KeyValueStore
from paceline.training.control.membership import Membership
from paceline.training.model.tensor_bytes import Data
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.updates.events import Action, Apply, Event, Save

# Returns the function that issues an order for the given optimizer group.
OrderOf = Callable[[int], Callable[[Event, Sequence[Action]], None]]


class ShardCheckpoints(CheckpointController):
    """The checkpointing of one shard. Shard 0 also completes each checkpoint.

    `executors` is keyed by optimizer group. `report_part` reports a written part to shard 0, and is None on shard 0.
    """

    def __init__(
        self,
        launch: ProcessSettings,
        resume_point: ResumePoint,
        membership: Membership,
        store: KeyValueStore,
        record: CheckpointRecord,
        *,
        executors: Mapping[int, Executor],
        report_part: Callable[[PartReport], None] | None,
        lacks_server: Callable[[], bool],
    ) -> None:
        spec = launch.spec
        self._executors = executors
        self._waits = spec.replaces_alone and spec.knobs.waits_for_all
        self._step_ends = StepEnds(mixed=not spec.knobs.waits_for_all)
        self._versions = dict(enumerate(resume_point.restored.manifest.versions)) if resume_point.restored else {}
        super().__init__(
            launch,
            resume_point,
            membership,
            store,
            record,
            parts=spec.server.replicas,
            absent=membership.not_waited_for if self._waits else membership.dispensable,
            # With local steps, workers may have made progress since the last update.
            unsaved=lambda: spec.knobs.local is not None or sum(self._versions.values()) > record.step,
            lacks_server=lacks_server,
        )
        self._report = report_part or partial(self.add_part, 0)
        self._writer: PartWriter | None = None
        self._root = None if spec.checkpoint is None else lookup.root(launch)
        if self._root is not None:
            self._writer = PartWriter(launch.ordinal, self._root, self._report)

    def version(self, group: int) -> int:
        """Return an optimizer group's starting version."""
        return self.restored.version(group) if self.restored else 0

    def prepare(self, executor: Executor, group: int) -> None:
        """Have a new executor start from the checkpoint, if there is one. Raises ModelMismatch, CheckpointDamaged."""
        restored = self.restored
        if restored is None or restored.lacks(group):
            return

        def report(progress: PartReport) -> None:
            executor.check_running()
            self._report(progress)

        def restore(sent: Mapping[int, Data]) -> None:
            progress = ProgressReporter(restored.manifest.step, report, is_restore=True)
            fill(executor, restored, group, sent, progress)

        restored.check_model(group, executor.shard.signature)
        executor.resume(restored.version(group), restore)

    def after(self, group: int, event: Event, actions: Sequence[Action], order_of: OrderOf) -> Sequence[Action]:
        """Return the actions, plus a Save if a checkpoint is due and this update completes a step. Shard 0 only.

        The other optimizer groups get their Save at the same moment, each through its own sequencer.
        """
        versions = [a.version for a in actions if isinstance(a, Apply)]
        if self._completion is None or not versions:
            return actions
        self._versions[group] = max(versions)
        groups = list(self._executors)
        if not self._step_ends.with_update(group, groups) or not self._has_all(actions):
            return actions
        step = sum(self._versions.values())
        started, last = self._begin_if_due(step, time.monotonic())
        if not started:
            return actions
        for other in sorted({*groups} - {group}):
            order_of(other)(event, (Save(step, len(groups), asks=False, last=last),))
        return (*actions, Save(step, len(groups), asks=True, last=last))

    def _has_all(self, actions: Sequence[Action]) -> bool:
        """Return False if the update lacks a push from a required worker, as when a replacement catches up alone.

        The others would send their states for a later step, which a checkpoint taken now would not contain.
        """
        if not self._waits:
            return True
        pushed = {push.worker for a in actions if isinstance(a, Apply) for push in a.pushes}
        here = set(range(self._membership.world_size)) - self._membership.not_waited_for()
        return here <= pushed

    def write_part(self, group: int, executor: Executor, save: Save) -> None:
        """Copy an optimizer group's part and queue it for writing. The executor thread waits only for its tables."""
        if self._writer is None or self._root is None:
            return
        part = part_writer.attempt(lambda: copied(executor.shard, executor.untrained, executor.version, group, save))
        if executor.tables is None or isinstance(part, str):
            self._writer.write(save.step, part)
            return
        tables = TableWriter(
            executor.tables, lookup.of_step(self._root, save.step), group, self._writer.progress(save.step)
        )
        self._writer.write(save.step, replace(part, started=[tables.file]))
        tables.is_read.wait()

    def close(self) -> None:
        """Finish the writes in progress."""
        if self._writer is not None:
            self._writer.close()
        super().close()


def copied(shard: Shard, untrained: UntrainedTensors, version: int, group: int, save: Save) -> Part:
    """Return a copy of a shard's current state as one optimizer group's part of a checkpoint."""
    tensors = {name: part_writer.copy(tensor) for name, tensor in shard.state().items()}
    state = [(cut, {k: part_writer.copy(v) for k, v in values.items()}) for cut, values in shard.optimizer_states()]
    part = Part(save.step, group, save.pairs, version, tensors, state, None)
    if shard.ordinal:
        return part
    # A change replaces an untrained tensor's memory, so these need no copy.
    current = weights.untrained_tensors(shard.signature, untrained.all())
    files = frozen_files.of_whole_model(group, shard.signature, current, {})
    frozen = [untrained.files.take(file, lambda tensor: tensor) for file in files]
    tensors |= frozen_files.without(current, files)
    return replace(part, tensors=tensors, signature=shard.signature.to_json(), frozen=frozen)
