"""The backend in which every worker holds the whole model, and gradients are averaged over all workers in each step."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.backends.all_reduce.bucket_policy import BucketPolicy
from paceline.training.backends.all_reduce.group_restore import Peers
from paceline.training.backends.all_reduce.member import RingMember, check_same_model, meet
from paceline.training.backends.all_reduce.reducer import Reducer
from paceline.training.backends.all_reduce.reduction_order import ReductionOrder
from paceline.training.backends.all_reduce.repair.data_shares import DataShares
from paceline.training.backends.all_reduce.repair.rebuild import RingRecovery
from paceline.training.backends.all_reduce.ring_optimizer import RingOptimizer, with_sparse_gradients
from paceline.training.backends.all_reduce.save_checks import SaveChecks
from paceline.training.backends.all_reduce.whole_state import WholeState
from paceline.training.backends.all_reduce.worker_checkpoints import WorkerCheckpoints
from paceline.training.backends.base import ALREADY_DISTRIBUTED, REJOINED, TrainingBackend, WorkerContext
from paceline.training.checkpoint.snapshot import WorkerSnapshot
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.model.description import describe, gradient_bytes
from paceline.training.model.heap import keep_freed_memory
from paceline.training.recovery.dry_run import DryRun, dry_run
from paceline_core.errors import PacelineError, PeerLost, UsageError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.lifecycle.slowdown import Slowdown, Slowed

NO_MINIMUM = (
    "workers.minReplicas has no effect, because a %s ring cannot continue without a lost worker: all workers restart "
    "from the last checkpoint; remove the field, or set allReduce.backend to Gloo"
)
NO_REPLACEMENT = (
    "a %s ring cannot be repaired, so a lost worker restarts all workers from the last checkpoint; to replace it "
    "alone, set allReduce.backend to Gloo, which is slower"
)
log = logging.getLogger("paceline")


class RingBackend(TrainingBackend):
    """A backend whose workers are members of a ring and write the checkpoints themselves."""

    _member: RingMember
    _checkpoints: WorkerCheckpoints

    def explain(self, error: BaseException) -> BaseException:
        """Return `error`, or an error that names the worker that broke a collective."""
        return self._member.explain(error)

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return self._member.steps.last

    def abort(self) -> None:
        """Send the remaining step reports."""
        self._member.control.abort()

    def snapshot_captured(self, with_changes: bool) -> None:
        """Copy this worker's part of the checkpoint now, so that later steps do not change it."""
        self._checkpoints.take_parts(with_changes)

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Write this worker's part of the checkpoint, and send its snapshot to the coordinator."""
        self._checkpoints.send_snapshot(checkpoint, state)

    def reload_model(self) -> None:
        """Load the checkpoint again if the script has changed the model."""
        self._checkpoints.restore_again()


class AllReduceBackend(RingBackend):
    """One worker of a ring. The constructor forms the ring; the first model must then be passed to `add` too."""

    def __init__(
        self,
        context: WorkerContext,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        total_steps: int | None,
        store: RendezvousStore | None = None,
    ) -> None:
        super().__init__(context)
        launch = self.launch
        telemetry = self.telemetry
        self._groups: list[RingOptimizer] = []
        self.groups = self._groups
        self._in_dry_run = False
        self._is_replaying = False  # The script reports values of steps that the lost worker had made.
        self._models = [model]
        self._reducer_of: dict[torch.Tensor, Reducer] = {}
        parameters = trained_parameters(optimizer)
        signature = describe(model, optimizer)
        device = parameters[0].device
        self._library = _collective_library(launch, device)
        _check_reducible(model, parameters, self._library)
        _check_features(launch, self._library)
        self._is_repairable = launch.replaced and self._library == devices.GLOO
        self.publishes_snapshots = self._is_repairable
        self._member = RingMember(
            launch,
            PhaseHooks(
                model, parameters[0].device, telemetry.clock, telemetry.injected_delay, self._on_backward(model)
            ),
            signature,
            telemetry,
            gradient_bytes(parameters),
            total_steps,
            store,
            reductions=lambda: sum(group.shared[0] for group in self._groups),
        )
        needs_order = self._library != devices.GLOO and launch.world_size > 1
        self._order = ReductionOrder(device, self._member.waiting.begin) if needs_order else None
        self._store = self._member.store
        meet(launch, self._store)
        save_checks = SaveChecks(self._store)
        self._recovery = RingRecovery(
            launch,
            self._store,
            self._library,
            self._member,
            self.resume,
            DataShares(self.script.loop.data_sets, launch.ordinal, launch.world_size),
            save_checks,
        )
        self.repair = self._recovery
        self._member.join(self._recovery.connections, device, self._library)
        self._state = WholeState(context, self._groups)
        self._checkpoints = WorkerCheckpoints(
            context,
            self._store,
            self.resume,
            self._member.control,
            self._groups,
            self._state,
            save_checks,
            self._recovery.joins,
            self._recovery.worker_is_waiting,
        )
        self._member.resume_after(self._checkpoints.step)

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None) -> None:
        """Add a model and its optimizer: give all workers the same weights, and average gradients from now on."""
        del total_steps
        if any(group.optimizer is optimizer for group in self._groups):
            raise UsageError(ALREADY_DISTRIBUTED)
        _check_reducible(model, trained_parameters(optimizer), self._library)
        if model not in self._models:
            self._models.append(model)
            self._member.phase_hooks.watch(model, self._on_backward(model))
        is_known = any(group.model is model for group in self._groups)
        signature = describe(model, optimizer, self._models.index(model), is_known)
        check_same_model(self.launch, self._store, len(self._groups), signature)
        process_group = self._recovery.new_group()
        is_replacement = self._recovery.takes_over(len(self._groups))
        step, restored = self._checkpoints.add(len(self._groups), optimizer)
        peers = Peers(process_group, self._checkpoints.reading(len(self._groups)))
        self._state.add(model, optimizer, signature, self._reducer_of, restored, peers)
        names = [info.name for info in signature.parameters]
        gradients = self.launch.spec.gradients
        policy = BucketPolicy.of(gradients, self.launch.world_size)
        if self._member.phase_hooks.device.type == "cpu":
            keep_freed_memory()
        waiting = self._member.waiting
        group = RingOptimizer(
            model,
            optimizer,
            names,
            self._reducer_of,
            process_group,
            gradients,
            policy,
            self,
            waiting,
            is_replacement,
            self._order,
        )
        group.start(step, is_replaceable=self._is_repairable)
        self._groups.append(group)
        snapshot = self.resume.snapshot
        replayed = self._recovery.joined(group, snapshot.ring_counts if snapshot else [])
        if is_replacement:
            self._is_replaying = self._is_replaying or replayed > 0
            log.warning(REJOINED, self.launch.ordinal, step, replayed)
        self._state.added()
        self.resume.object_added()
        self.telemetry.clock.end_step()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context in which gradients accumulate without being reduced."""
        self._pause(True)
        try:
            yield
        finally:
            self._pause(False)

    @contextmanager
    def dry_run(self) -> Iterator[DryRun]:
        """Return a context in which no gradients are reduced and no steps are made."""
        self._in_dry_run = True
        self._pause(True)
        try:
            with dry_run(self._models, [group.optimizer for group in self._groups], self._member.phase_hooks) as run:
                yield run
        finally:
            self._in_dry_run = False
            self._pause(False)
            for reducer in dict.fromkeys(each for group in self._groups for each in group.reducers):
                reducer.forget()

    def report(self, values: dict[str, Any]) -> None:
        """Send reported values to the coordinator."""
        self._member.reporter.report(values, self._is_replaying)

    def has_loaded_weights(self) -> bool:
        """Return True if the script has given its parameters other values since the last step."""
        return any(group.since_step.was_overwritten() for group in self._groups)

    def explain(self, error: BaseException) -> BaseException:
        """Return `error`, or an error that names the worker that broke the ring.

        An error in a replayed step without gradients becomes PeerLost, because it is not the script's fault.
        """
        if any(group.steps_to_replay and group.hides_gradients for group in self._groups) and not isinstance(
            error, PacelineError
        ):
            lost = PeerLost(
                f"worker-{self.launch.ordinal} cannot be replaced alone: the optimizer fails without gradients, which "
                f"a replayed step does not have: {error}"
            )
            lost.__cause__ = error
            return lost
        return super().explain(error)

    def leave(self) -> None:
        """Finish a checkpoint in progress, write the weights on the lowest rank, and disconnect."""
        self._checkpoints.leave()
        if self._recovery.is_first:
            self._member.save(dict(enumerate(self._models)))
        if self._member.ends_uncompared() and not any(group.since_step.has_changed() for group in self._groups):
            self._report_checksums()
        self._member.leave(self._recovery.close)

    # The events of a step, from RingOptimizer.

    def before_update(self, group: RingOptimizer) -> None:
        """Handle the start of an update, when the gradients are final."""
        self._checkpoints.step_begins(self._groups.index(group))
        self._member.steps.sample_norm(group.parameters, group.optimizer)
        self.telemetry.clock.enter("apply")

    def not_finite(self, group: RingOptimizer, name: str, own: str | None) -> None:
        """Handle a non-finite mean gradient. `own` names a parameter whose local gradient is not finite."""
        self._member.not_finite(self._groups.index(group), group.number + 1, name, own)

    def after_update(self, group: RingOptimizer, skipped: bool) -> None:
        """Record a step, and save a checkpoint if one is due."""
        self.telemetry.losses.optimizer_stepped(group.optimizer)
        if group.steps_to_replay:
            with self._replayed_step(self._groups.index(group)):
                group.count_step()
                self._member.step_replayed()
            self._recovery.stepped(group)
            self._is_replaying = any(each.steps_to_replay for each in self._groups)
            return
        self._recovery.stepped(group)
        group.count_step()
        self._member.step_ended(group.sent_bytes, skipped)
        if self._member.weights_due():
            self._report_checksums()
        self._checkpoints.step_ended(self._groups.index(group))

    # ResumeHost.

    def untrained_tensors(self) -> list[torch.Tensor]:
        """Return the frozen parameters and buffers of all models."""
        return [tensor for number in range(len(self._groups)) for tensor in self._state.untrained(number)]

    def for_checkpoint(self, snapshot: WorkerSnapshot) -> WorkerSnapshot:
        """Return the snapshot with the optimizers' extra state.

        It is the same everywhere, so only worker 0 stores it.
        """
        extras = self._checkpoints.optimizer_extras()
        return replace(snapshot, optimizer_extras=[] if extras and self.launch.ordinal else extras)

    def load_own_parts(self, snapshot: WorkerSnapshot) -> dict[str, Any]:
        """Load the optimizers' extra state from worker 0's snapshot."""
        extras = snapshot.optimizer_extras
        if extras == [] and (restored := self._checkpoints.restored):
            extras = WorkerSnapshot.decode(restored.worker_state(0)).optimizer_extras
        self._checkpoints.load_optimizer_extras(extras or ())
        return snapshot.objects

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Send a snapshot to the coordinator, or an empty one if a replacement could not use it."""
        if self._checkpoints.has_optimizer_extras():
            self.script.forbid_replay("an optimizer has state outside optimizer.state")
        is_useless = not self.script.is_replayable or self._recovery.obstacle() is not None
        supersedes = self._recovery.was_resharded()  # A replay from an older snapshot would read other data.
        self._member.control.publish_snapshot(step, len(self._groups), b"" if is_useless else state, supersedes)

    def _on_backward(self, model: torch.nn.Module) -> Callable[[], None]:
        def backward_started() -> None:
            for group in self._groups:
                if group.model is model:
                    for reducer in group.reducers:
                        reducer.expect()

        return backward_started

    def _pause(self, paused: bool) -> None:
        for group in self._groups:
            for reducer in group.reducers:
                reducer.pause(paused or self._in_dry_run)

    def _report_checksums(self) -> None:
        for index, group in enumerate(self._groups):
            names = [name if index == 0 else f"{name} (model {index + 1})" for name in group.names]
            self._member.report_checksums(index, names, group.parameters)


def _collective_library(launch: ProcessSettings, device: torch.device) -> str:
    requested = launch.spec.all_reduce.backend if launch.spec.all_reduce else "Auto"
    if requested != "Auto":
        return requested.lower()
    return devices.GLOO if launch.shares_gpu else devices.collective_backend(device)


def _check_features(launch: ProcessSettings, backend: str) -> None:
    """Warn about the settings that only gloo supports."""
    if backend == devices.GLOO:
        return
    if launch.ordinal == 0 and launch.spec.knobs.minimum is not None:
        script_warnings.warn(NO_MINIMUM, backend.upper())
    elif launch.ordinal == 0 and launch.replaced:
        log.warning(NO_REPLACEMENT, backend.upper())
    if launch.slowdown and Slowdown.parse(launch.slowdown).part is Slowed.SEND:
        log.warning("--slow send has no effect with %s, whose connections Paceline cannot pace", backend.upper())


def _check_reducible(model: torch.nn.Module, parameters: Sequence[torch.Tensor], backend: str) -> None:
    """Raise UsageError for what NCCL cannot reduce: sparse gradients, and parameters on several devices."""
    if backend == devices.GLOO:
        return
    problem = None
    if with_sparse_gradients(model):
        problem = "gradients of an Embedding with sparse=True; remove that option"
    elif len(used := {str(parameter.device) for parameter in parameters}) > 1:
        problem = f"parameters on {', '.join(sorted(used))}; give each process one GPU"
    if problem is not None:
        raise UsageError(f"{backend.upper()} cannot reduce {problem}, or set allReduce.backend to Gloo")
