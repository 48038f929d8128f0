"""A ring worker's part in checkpoints: restore one, ask the coordinator when to save, and write this worker's share.

The share is copied at the end of a step, because the script may swap in other weights for evaluation before the next
batch. It is not yet known then whether more optimizers will step with this batch. So each step copies again until the
snapshot is captured, and the last copies are written.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from paceline._torch.tensor_watcher import TensorWatcher
from paceline.backends.all_reduce import group_checkpoint
from paceline.backends.all_reduce.repair.rebuild import RingRecovery
from paceline.backends.all_reduce.ring_optimizer import RingOptimizer
from paceline.backends.all_reduce.save_checks import SaveChecks
from paceline.backends.base import WorkerContext
from paceline.checkpoint import part_writer
from paceline.checkpoint.part_writer import Part, PartWriter
from paceline.checkpoint.restore import Restored
from paceline.checkpoint.storage import folder_probe, lookup
from paceline.checkpoint.untrained_watcher import UntrainedWatcher
from paceline.control.client import ControlClient
from paceline.control.collectives.rendezvous_store import RendezvousStore
from paceline.model import state_values
from paceline.model.description import trained_parameters
from paceline.model.signature import Signature
from paceline.recovery.capture import MAX_CHANGED_BYTES
from paceline.recovery.resume import Resume
from paceline_core.errors import UsageError

MAX_COPIES = 16  # Per checkpoint, for a script that makes many steps with one batch.


class WorkerCheckpoints:
    """One worker's checkpointing. `groups` grows with each call of paceline.distribute().

    The constructor raises CheckpointDamaged, or UsageError for a checkpoint from which a ring cannot resume.
    """

    def __init__(
        self,
        context: WorkerContext,
        store: RendezvousStore,
        resume: Resume,
        control: ControlClient,
        groups: Sequence[RingOptimizer],
        recovery: RingRecovery,
        save_checks: SaveChecks,
    ) -> None:
        self._launch = launch = context.launch
        self._clock = context.telemetry.clock
        self._loop = context.script.loop
        self._framework = context.script.framework
        self._store = store
        self._resume = resume
        self._groups = groups
        self._recovery = recovery
        self._signatures: list[Signature] = []
        self._others: list[Collection[torch.Tensor]] = []  # Per group, the parameters that earlier groups train.
        self._filled: dict[int, Filled] = {}  # The groups that were loaded from the checkpoint.
        root = lookup.root(launch)
        if root is not None and not recovery.joins and store.check([folder_probe.KEY]):
            folder_probe.check_shared(launch, store.get(folder_probe.KEY).decode())
        self._writer = PartWriter(launch.ordinal, root, store.saved) if root is not None else None
        self._restored = None if recovery.joins else self._verified()
        if self._restored or recovery.joins:
            resume.start(control.fetch_snapshot()[0])
        if self._framework is not None and resume.snapshot is not None:  # The model must match the saved tensors.
            self._framework.restore_structure(resume.snapshot.objects)
        self._numbers = resume.snapshot.steps if resume.snapshot else []
        if self._restored is not None:
            self._check_lockstep(self._restored, self._numbers)
        self._save_checks = save_checks
        save_checks.skip_to(self.step + 1)
        self._last = False  # The training ends with the checkpoint.
        # These are filled while a checkpoint is due, with one entry per group.
        self._copies: list[Part | str] = []
        self._late: list[UntrainedWatcher] = []
        self._states: list[TensorWatcher] = []
        self._stepped = set[int]()

    @property
    def step(self) -> int:
        """Return the restored step count of all groups together."""
        return self._restored.manifest.step if self._restored else sum(self._numbers)

    def add(
        self,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        signature: Signature,
        others: Collection[torch.Tensor],
    ) -> int:
        """Add a group, load it from the checkpoint if there is one, and return its restored step count.

        `others` are the parameters of earlier groups. Raises UsageError, ModelMismatch or CheckpointDamaged.
        """
        number = len(self._signatures)
        self._resume.check_group(number)
        self._signatures.append(signature)
        self._others.append(others)
        if self._writer is not None:
            _check_serializable(optimizer)
        if self._restored is None or self._restored.lacks(number):
            return self._resume.restored_steps(number)
        group_checkpoint.restore(self._restored, number, model, optimizer, signature, others)
        self._filled[number] = Filled(model, optimizer, TensorWatcher(partial(_all_tensors, model, optimizer)))
        return self._restored.version(number)

    def restore_again(self) -> None:
        """Load the checkpoint again if the script changed the model while it skipped to the saved data position."""
        has_changed = any(filled.watcher.has_changed() for filled in self._filled.values())
        loaded = {number: (filled.model, filled.optimizer) for number, filled in self._filled.items()}
        self._filled = {}  # The watchers would keep the optimizer's state alive while it is loaded again.
        if self._restored is not None and has_changed:
            for number, (model, optimizer) in loaded.items():
                signature = self._signatures[number]
                group_checkpoint.restore(self._restored, number, model, optimizer, signature, self._others[number])
                self._groups[number].mark_synchronized()

    def added(self) -> None:
        """Take the newest group's weights, after worker 0's broadcast, as the restored state."""
        if (restored_group := self._filled.get(len(self._signatures) - 1)) is not None:
            restored_group.watcher.reset()

    def step_begins(self, group: RingOptimizer) -> None:
        """Handle the start of an update."""
        number = self._groups.index(group)
        if not self._copies or (number in self._stepped and not self._steps_again(number)):
            self._resume.step_started(number)

    def _steps_again(self, number: int) -> bool:
        """Return True if a step reuses the previous step's batch, so that the checkpoint must wait for it."""
        return 0 < self._loop.steps_with_batch(number) < MAX_COPIES

    def step_ended(self, group: RingOptimizer) -> None:
        """Copy this worker's share after an update, if a checkpoint is due."""
        number = self._groups.index(group)
        step = sum(each.number for each in self._groups)
        if self._writer is not None and (self._copies or step >= self._save_checks.next_step):
            self._clock.enter("checkpoint")
            if self._copies or self._is_due(step):
                self._copy()
                self._stepped.add(number)
            self._clock.enter("other")
        self._resume.step_ended(number, step if self._copies else 0, self._last)

    def leave(self) -> None:
        """Finish the checkpoint in progress."""
        if self._writer is not None:
            self._resume.script_ended()
            self._writer.close()

    def _verified(self) -> Restored | None:
        where = self._store.resumed_from() if self._launch.resume is not None else None
        if where is None:
            return None
        found = Restored(lookup.place_of(where), warns=self._launch.ordinal == 0)
        found.verify(reads=False)
        return found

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
            self._recovery.worker_is_waiting()
        return decision.save

    def _follow_structure(self) -> bool:
        """Accept the changes to the model that its framework restores, such as pruning. Return True for new ones."""
        if self._framework is None or not self._framework.restores_structure():
            return False
        before = self._signatures
        self._signatures = [group_checkpoint.described_now(self._groups, before, n) for n in range(len(before))]
        return self._signatures != before

    def _copy(self) -> None:
        self._follow_structure()
        self._copies.clear()
        for number in range(len(self._groups)):
            copied = partial(group_checkpoint.share, self._launch, self._groups, self._signatures, number)
            self._copies.append(part_writer.attempt(copied))
        self._states = [TensorWatcher(partial(_state_tensors, group.optimizer)) for group in self._groups]
        if self._launch.ordinal == 0 and not any(isinstance(part, str) for part in self._copies):
            self._late = [UntrainedWatcher(partial(self.untrained, number)) for number in range(len(self._groups))]

    def untrained(self, number: int) -> list[torch.Tensor]:
        """Return one group's frozen parameters and buffers."""
        return [*group_checkpoint.untrained(self._groups[number].model, self._signatures[number]).values()]

    def write(self, checkpoint: int) -> None:
        """Write the copies for a checkpoint, now that the snapshot is complete."""
        if self._writer is not None and checkpoint:
            if self._copies and self._follow_structure():  # The snapshot has the structure from after the step.
                self._copy()
            for number, copied in enumerate(self._copies):
                self._writer.write(checkpoint, self._with_late_changes(number, self._with_late_state(number, copied)))
            self._copies = []
            self._late = []
            self._states = []
            self._stepped = set()

    def _with_late_state(self, number: int, copied: Part | str) -> Part | str:
        """Update the copy if the script loaded or cleared the optimizer state after the step."""
        if isinstance(copied, str) or not self._states[number].has_changed():
            return copied
        group = self._groups[number]
        signature = self._signatures[number]
        return part_writer.attempt(partial(group_checkpoint.with_state, copied, self._launch, group, signature))

    def _with_late_changes(self, number: int, copied: Part | str) -> Part | str:
        if isinstance(copied, str) or not self._late:
            return copied
        late = self._late[number]
        is_computed = self._loop.has_gradients
        renewed = partial(group_checkpoint.with_changed, copied, self._signatures[number])
        return part_writer.attempt(lambda: renewed(late.found(is_computed, MAX_CHANGED_BYTES)))


@dataclass(frozen=True)
class Filled:
    """A model and optimizer that were loaded from a checkpoint, and a watcher of all their tensors."""

    model: torch.nn.Module
    optimizer: torch.optim.Optimizer
    watcher: TensorWatcher


def _all_tensors(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [*model.parameters(), *model.buffers(), *trained_parameters(optimizer), *_state_tensors(optimizer)]


def _state_tensors(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    values = [value for state in optimizer.state.values() for value in state.values()]
    return [value for value in values if isinstance(value, torch.Tensor)]


def _check_serializable(optimizer: torch.optim.Optimizer) -> None:
    groups = [{k: v for k, v in settings.items() if k != "params"} for settings in optimizer.param_groups]
    try:
        state_values.encode(groups)
    except TypeError as error:
        raise UsageError(f"spec.checkpoint: the optimizer's param_groups{error}") from None
