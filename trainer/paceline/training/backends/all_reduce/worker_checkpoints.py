"""A ring worker's part in checkpoints: open the one to resume from, ask when to save, and write this worker's part."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import torch

from paceline.base import cgroups
from paceline.base.parameters import group_settings
from paceline.training.backends.all_reduce.save_checks import SaveChecks
from paceline.training.backends.base import WorkerContext
from paceline.training.checkpoint.part_writer import PartWriter, Writable
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage import folder_probe, lookup
from paceline.training.control.client import ControlClient
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.model import state_values
from paceline.training.model.optimizer_extras import OptimizerExtras
from paceline.training.recovery.host import OptimizerGroup
from paceline.training.recovery.resume import ResumeState
from paceline_core.errors import UsageError
from paceline_core.lifecycle.launch import NEWEST

STREAM_SECONDS = 60.0  # The longest that training waits for frozen weights to be written.
MAX_STEPS_PER_BATCH = 16  # A checkpoint waits for this many steps, in a script that makes many with one batch.


class TrainedState(Protocol):
    """The models and optimizers that a worker saves."""

    def checkpoint_due(self) -> Sequence[Writable | str]:
        """Copy and return this worker's checkpoint parts at the end of a step.

        More steps may follow on the same batch.
        """

    def take_parts(self, with_changes: bool) -> Sequence[Writable | str]:
        """Return a copy of this worker's share of each group, or why there is none, when the snapshot is captured."""

    def release(self) -> None:
        """Free the copies that were kept for the checkpoint, once its parts are being written."""

    def restore_again(self, restored: Restored) -> None:
        """Load the checkpoint again if the script changed the model while it skipped to the saved data position."""


class WorkerCheckpoints:
    """One worker's checkpointing. `groups` grows with each call of paceline.distribute().

    A replacement `joins` the others instead of loading a checkpoint. `worker_is_waiting` is called when the coordinator
    announces one. `choose_snapshot` gets this rank's snapshot in the checkpoint, and the checkpoint.

    The constructor raises CheckpointDamaged, or UsageError for a checkpoint from which a ring cannot resume.
    """

    def __init__(
        self,
        context: WorkerContext,
        store: RendezvousStore,
        resume: ResumeState,
        control: ControlClient,
        groups: Sequence[OptimizerGroup],
        state: TrainedState,
        save_checks: SaveChecks,
        joins: bool = False,
        worker_is_waiting: Callable[[], None] = lambda: None,
        choose_snapshot: Callable[[bytes, Restored], bytes] = lambda own, _: own,
    ) -> None:
        self._launch = launch = context.launch
        self._clock = context.telemetry.clock
        self._loop = context.script.loop
        self._loaded = context.script.loaded
        self._extras: list[OptimizerExtras] = []  # Per group, if the training saves or resumes.
        self._store = store
        self._resume = resume
        self._control = control
        self._groups = groups
        self._state = state
        self._worker_is_waiting = worker_is_waiting
        root = lookup.root(launch)
        if root is not None and not joins and store.check([folder_probe.KEY]):
            folder_probe.check_shared(launch, store.get(folder_probe.KEY).decode())
        self._writer = PartWriter(launch.ordinal, root, store.saved) if root is not None else None
        self.restored = None if joins else self._open()
        if self.restored:
            resume.start(choose_snapshot(control.fetch_snapshot()[0], self.restored))
        elif joins:
            resume.start(control.fetch_snapshot()[0])
        framework = context.script.framework
        if framework is not None and resume.snapshot is not None:  # The model must match the saved tensors.
            framework.restore_structure(resume.snapshot.objects)
        self._numbers = resume.snapshot.steps if resume.snapshot else []
        if self.restored is not None:
            self._check_lockstep(self.restored, self._numbers)
        self._save_checks = save_checks
        save_checks.skip_to(self.step + 1)
        self._last = False  # The training ends with the checkpoint.
        self._stepped = set[int]()  # The groups that have stepped since a checkpoint became due.
        self._parts: Sequence[Writable | str] = ()  # Those of a snapshot that is captured, but not sent.

    @property
    def step(self) -> int:
        """Return the restored step count of all groups together."""
        return self.restored.manifest.step if self.restored else sum(self._numbers)

    def add(self, number: int, optimizer: torch.optim.Optimizer) -> tuple[int, Restored | None]:
        """Check a new group. Return its restored step count, and the checkpoint to load it from, if any.

        Raises UsageError or ModelMismatch.
        """
        self._resume.check_group(number)
        if self._writer is not None:
            _check_serializable(optimizer)
        if self._writer is not None or self.restored is not None:
            self._extras.append(OptimizerExtras(optimizer))
        if self.restored is None or self.restored.lacks(number):
            return self._resume.restored_steps(number), None
        return self.restored.version(number), self.restored

    @contextmanager
    def reading(self, number: int) -> Iterator[ProgressReporter]:
        """Yield a progress reporter for reading this worker's part of a checkpoint, and then wait for the others."""
        progress = ProgressReporter(self.step, self._store.saved, is_restore=True)
        yield progress
        progress.finish()
        while not self._store.have_all_read(number):
            progress.advance(0)

    def has_optimizer_extras(self) -> bool:
        """Return True if an optimizer has state that only a checkpoint restores."""
        return any(each.exist() for each in self._extras)

    def optimizer_extras(self) -> list[dict[str, Any]] | None:
        """Return each optimizer's state beyond `optimizer.state`, or None if there is none."""
        extras = [each.capture() for each in self._extras]
        return extras if any(extras) else None

    def load_optimizer_extras(self, saved: Sequence[dict[str, Any]]) -> None:
        """Load the result of `optimizer_extras`."""
        with self._loaded.restoring():
            for extras, state in zip(self._extras, saved, strict=False):
                if state:
                    extras.load(state)

    def restore_again(self) -> None:
        """Undo the changes that the script made to the model while it skipped to the saved data position."""
        if self.restored is not None:
            self._state.restore_again(self.restored)

    def step_begins(self, number: int) -> None:
        """Handle the start of a group's update."""
        is_next_batch = number in self._stepped and not self._steps_again(number)
        if not self._stepped or is_next_batch or self._resume.due.is_held:
            self._resume.step_started(number)

    def step_ended(self, number: int) -> None:
        """Start a checkpoint after a group's update, if one is due."""
        step = sum(each.number for each in self._groups)
        if self._writer is not None and (self._stepped or step >= self._save_checks.next_step):
            self._clock.enter("checkpoint")
            if self._stepped or self._is_due(step):
                self._stream(self._state.checkpoint_due())
                self._stepped.add(number)
            self._clock.enter("other")
        self._resume.step_ended(number, step if self._stepped else 0, self._last)

    def take_parts(self, with_changes: bool) -> None:
        """Copy this worker's part of the checkpoint, at the instant of its snapshot."""
        phase = self._clock.phase
        self._clock.enter("checkpoint")
        self._parts = ()  # Free those of an earlier instant first.
        self._parts = self._state.take_parts(with_changes)
        self._stream(self._parts)
        self._clock.enter(phase)

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Write this worker's part of the checkpoint, and send its snapshot to the coordinator."""
        if self._writer is not None and checkpoint and self._stepped:
            phase = self._clock.phase
            self._clock.enter("checkpoint")
            for part in self._parts:
                self._writer.write(checkpoint, part)
            self._clock.enter(phase)
            self._state.release()
            self._parts = ()
            self._stepped = set()
        self._control.send_snapshot(checkpoint, state)

    def leave(self) -> None:
        """Finish the checkpoint in progress."""
        if self._writer is not None:
            self._resume.script_ended()
            self._writer.close()

    def _stream(self, parts: Sequence[Writable | str]) -> None:
        """Wait for the frozen weights that are written without a copy.

        The wait ends before the other workers' next collective would time out.
        """
        if self._writer is not None:
            timeout = None if self._last else min(STREAM_SECONDS, self._launch.step_limit / 2)
            self._writer.stream(parts, timeout, self._spare_bytes)

    def _spare_bytes(self) -> int:
        """Return this worker's share of half the memory that is free within the pod's limit."""
        return (cgroups.MemoryLimits(cgroups.ROOT).room() or 0) // (2 * self._launch.workers_per_node)

    def _steps_again(self, number: int) -> bool:
        """Return True if a step reuses the previous step's batch, so that the checkpoint must wait for it."""
        return 0 < self._loop.steps_with_batch(number) < MAX_STEPS_PER_BATCH

    def _open(self) -> Restored | None:
        where = self._store.resumed_from() if self._launch.resume is not None else None
        if where is None:
            return None
        launch = self._launch
        return Restored(lookup.place_of(where), warns=launch.ordinal == 0, leaves_note=launch.resume == NEWEST)

    def _check_lockstep(self, restored: Restored, numbers: Sequence[int]) -> None:
        """Raise UsageError unless this worker took part in every update of the checkpoint, as a ring requires."""
        versions = restored.manifest.versions
        if tuple(numbers) != versions:
            raise UsageError(
                f"the checkpoint {restored.place} has {sum(versions)} updates, of which worker-{self._launch.ordinal} "
                f"took part in {sum(numbers)}; {self._launch.spec.topology} can resume only if every worker took part "
                "in all updates"
            )

    def _is_due(self, step: int) -> bool:
        decision = self._save_checks.ask(step)
        self._last = decision.last
        if decision.meet:
            self._worker_is_waiting()
        return decision.save


def _check_serializable(optimizer: torch.optim.Optimizer) -> None:
    try:
        state_values.encode(group_settings(optimizer))
    except TypeError as error:
        raise UsageError(f"spec.checkpoint: the optimizer's param_groups{error}") from None
