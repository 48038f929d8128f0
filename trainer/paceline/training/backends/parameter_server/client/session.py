"""The base class of the backends that use parameter servers: joining, measuring steps, replaying and leaving."""

import logging
import time
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

import torch

from paceline.base.parameters import trained_parameters
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.reporter import Reporter
from paceline.diagnosis.probe.step_record import StepRecords
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.training.backends.base import ALREADY_DISTRIBUTED, REJOINED, TrainingBackend, WorkerContext
from paceline.training.backends.parameter_server.client.exchange import ModelAndOptimizer
from paceline.training.backends.parameter_server.client.session_exchange import SessionExchange
from paceline.training.backends.parameter_server.messages import VersionNotice
from paceline.training.control.client import ControlClient
from paceline.training.control.server_line import ServerLine
from paceline.training.model import embeddings
from paceline.training.model.description import describe, warn_of_frozen
from paceline.training.recovery.dry_run import DryRun, dry_run
from paceline.training.recovery.resume import ResumePhase
from paceline_core.errors import PeerLost, UsageError
from paceline_core.modes import WITHOUT_SERVERS

E = TypeVar("E", bound=SessionExchange)
log = logging.getLogger("paceline")


class ServerSession(TrainingBackend, Generic[E]):
    """One worker's session with the parameter servers: an exchange per optimizer, and one control client for all."""

    snapshots_untrained = True
    # These are created with the first model.
    reporter: Reporter
    control: ControlClient
    _phase_hooks: PhaseHooks

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        spec = self.launch.spec
        self.exchanges: list[E] = []
        self.groups = self.exchanges
        self.is_exact = spec.knobs.waits_for_all
        self.learner_size = spec.knobs.learner
        self.publishes_snapshots = self.launch.replaced and spec.keeps_snapshots
        self.number = 0  # The steps of all optimizers together.
        self.last: LastStep | None = None
        self._called = defaultdict[int, int](lambda: -1)  # Per group, the newest version that the servers asked for.
        self._calls: ServerLine[VersionNotice] | None = None
        self._records: list[StepRecords] = []
        self._is_replacement = False
        self._is_replaying = False  # The script reports values of steps that the lost worker had made.
        self._replayed_batch = 0  # The batch request, counted from 1, of the last replayed step.
        self._gradients_ready = 0.0

    @abstractmethod
    def _server_optimizer(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Return the optimizer that the servers run. Raises UsageError for an unsupported model or optimizer."""

    @abstractmethod
    def _connect(self, group: ModelAndOptimizer, others: set[torch.Tensor], total_steps: int | None) -> E:
        """Join the servers with one optimizer. `others` are the parameters that earlier optimizers train."""

    @abstractmethod
    def _hook_steps(self, exchange: E) -> None:
        """Make the optimizer call `start_step` and `finish_step`."""

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None = None) -> None:
        """Join with a model and its optimizer. Raises UsageError, ModelMismatch or PeerLost."""
        number = len(self.exchanges)
        self._check_not_trained_twice(model, optimizer)
        self.resume.check_group(number)
        server_optimizer = self._server_optimizer(model, optimizer)
        tables = self._table_weights(model, optimizer)
        warn_of_frozen(parameter for parameter in trained_parameters(optimizer) if parameter not in tables)
        models = list(dict.fromkeys([*(other.group.model for other in self.exchanges), model]))
        is_known = any(other.group.model is model for other in self.exchanges)
        signature = describe(model, server_optimizer, models.index(model), is_known, tables)
        if number == 0:
            clock = self.telemetry.clock
            delay = self.telemetry.injected_delay
            first = trained_parameters(optimizer)[0]
            device = embeddings.device_of(model) if first.is_meta else first.device
            self._phase_hooks = PhaseHooks(model, device, clock, delay, self._backward_started)
        elif not is_known:
            self._phase_hooks.watch(model)
        others = {parameter for other in self.exchanges for parameter in other.parameters}
        exchange = self._connect(ModelAndOptimizer(number, model, optimizer, signature), others, total_steps)
        if number == 0:
            self._start_reporting(exchange, total_steps)
            self._start_resume()
        for other in self.exchanges:
            other.untrained.leave_out({*exchange.parameters, *tables})
        self.exchanges.append(exchange)
        self._records.append(StepRecords(self.telemetry, self.reporter, self._phase_hooks))
        self._resume_exchange(exchange)
        self.resume.object_added()
        self._hook_steps(exchange)
        self.telemetry.clock.end_step()

    def start_step(self, exchange: E, phase: str) -> None:
        """Start an optimizer step, in this phase of the clock."""
        if exchange.skips_step:
            return
        self._gradients_ready = self.telemetry.clock.last_gradient or time.perf_counter()
        self._is_replaying = False
        if self.is_exact and 0 < self._replayed_batch == self.script.loop.training_requests:
            # The script has computed this step's gradients with other weights than the remaining workers.
            raise PeerLost(
                f"worker-{self.launch.ordinal} cannot be replaced alone: it was lost between two steps with one batch"
            )
        self.resume.step_started(exchange.group.number)
        self._phase_hooks.check_not_captured()
        self._phase_hooks.backward_ended()
        self.telemetry.clock.enter(phase)
        self._records[exchange.group.number].sample_norm(exchange.parameters, exchange.optimizer)

    def finish_step(self, exchange: E) -> None:
        """Exchange with the servers if that is due, and record the step."""
        self.telemetry.losses.optimizer_stepped(exchange.optimizer)
        if exchange.skips_step:
            with self._replayed_step(exchange.group.number):
                self._replayed_batch = self.script.loop.training_requests
                self.resume.step_started(exchange.group.number)
                before = exchange.number
                self.last = exchange.step()
                self.number += exchange.number - before
            self._phase_hooks.discard_step()
            return
        self.last = exchange.step()
        self.accepted_steps += self.last.accepted
        self.number += 1
        self.resume.step_ended(exchange.group.number, exchange.save_requested, exchange.save_last)
        sent, received = map(sum, zip(*(each.traffic for each in self.exchanges), strict=True))
        latency = time.perf_counter() - self._gradients_ready
        records = self._records[exchange.group.number]
        records.finish(self.number, self.last, latency, (sent, received), server=exchange.update_seconds)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Return a context in which no gradients are sent before the step."""
        for exchange in self.exchanges:
            exchange.gradients.pause(True)
        try:
            yield
        finally:
            for exchange in self.exchanges:
                exchange.gradients.pause(False)

    @contextmanager
    def dry_run(self) -> Iterator[DryRun]:
        """Return a context in which no gradients are sent and no steps are made."""
        previous = [exchange.gradients.is_replaying for exchange in self.exchanges]
        for exchange in self.exchanges:
            exchange.gradients.set_replaying(True)
        groups = [exchange.group for exchange in self.exchanges]
        try:
            with dry_run(
                [group.model for group in groups], [group.optimizer for group in groups], self._phase_hooks
            ) as run:
                yield run
        finally:
            for exchange, was_replaying in zip(self.exchanges, previous, strict=True):
                exchange.gradients.set_replaying(was_replaying)

    def report(self, values: dict[str, Any]) -> None:
        """Send reported values to shard 0."""
        self.reporter.report(values, self._is_replaying)

    def last_step(self) -> LastStep | None:
        """Return the outcome of the last step."""
        return self.last

    def abort(self) -> None:
        """Send the remaining step reports."""
        self.control.abort()

    def leave(self) -> None:
        """Send the final snapshot and any changes after the last step, and disconnect."""
        if self.launch.spec.checkpoint is not None:
            self.resume.script_ended()
        for exchange in self.exchanges:
            exchange.leave()
        if self._calls is not None:
            self._calls.close()
        self.control.leave(self.number)

    def untrained_tensors(self) -> list[torch.Tensor | None]:
        """Return the frozen parameters and buffers of all models."""
        return [tensor for exchange in self.exchanges for tensor in exchange.untrained.current()]

    def unsent_untrained(self) -> dict[int, torch.Tensor]:
        """Copy the `untrained_tensors` with changes that the last step did not send, by index."""
        indices: list[int] = []
        start = 0
        for exchange in self.exchanges:
            indices += [start + index for index in exchange.untrained.unsent()]
            start += len(exchange.untrained.current())
        tensors = self.untrained_tensors()
        return {index: each.detach().to("cpu", copy=True) for index in indices if (each := tensors[index]) is not None}

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Send the snapshot for a checkpoint to shard 0."""
        self.control.send_snapshot(checkpoint, state)

    def reload_model(self) -> None:
        """Fetch the servers' parameters again, if they have been updated."""
        for exchange in self.exchanges:
            if exchange.number:
                exchange.refetch()

    def _publish(self, step: int, replayed_groups: int, state: bytes) -> None:
        snapshot = self.resume.snapshot
        if snapshot is not None and snapshot.replay_until and self.resume.phase is ResumePhase.REPLAYING:
            return  # Servers that resumed from a checkpoint do not know where this worker's replay ends.
        self.control.publish_snapshot(step, replayed_groups, state)

    def _table_weights(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
        """Return the model's weights that the servers hold by row. Raises UsageError for one that they cannot."""
        del model, optimizer
        return set()

    def _backward_started(self) -> None:
        """Handle the start of a backward pass through the first model."""

    def _listen_for_calls(self) -> None:
        def record(notice: VersionNotice) -> None:
            self._called[notice.group] = notice.version

        if self._calls is None and self.launch.spec.knobs.calls_workers:
            self._calls = ServerLine(self.launch, "calls", VersionNotice, record)

    def _start_reporting(self, exchange: E, total_steps: int | None) -> None:
        telemetry = self.telemetry
        telemetry.describe(self._phase_hooks.device, "paceline", self.launch.node)
        nbytes = sum(parameter.numel() * parameter.element_size() for parameter in exchange.parameters)
        self.control = ControlClient(
            self.launch, exchange.group.signature, telemetry, self._phase_hooks.device, nbytes, total_steps
        )
        self.reporter = self.control.reporter

    def _fetch_snapshot(self) -> tuple[bytes, bool]:
        """Return this worker's snapshot, and whether it is a lost worker's rather than a checkpoint's."""
        return self.control.fetch_snapshot()

    def _start_resume(self) -> None:
        if self.launch.resume is None and self.launch.incarnation == 0:
            return
        state, self._is_replacement = self._fetch_snapshot()
        self.resume.start(state)
        if (snapshot := self.resume.snapshot) is not None:
            self.number = snapshot.local_steps or sum(snapshot.steps)
        if self.number:
            self.control.resumed_at(self.number)

    def _resume_exchange(self, exchange: E) -> None:
        index = exchange.group.number
        snapshot = self.resume.snapshot
        step = self.resume.restored_steps(index)
        exchange.resume_after(step)
        replay_until = (snapshot.replay_until or [])[index : index + 1] if snapshot else []
        self._is_replacement = self._is_replacement or bool(replay_until)
        if self._is_replacement:
            exchange.replace_lost_worker(step, sum(replay_until), not self.is_exact and self.resume.is_before_position)
            self._is_replaying = self._is_replaying or exchange.steps_to_replay > 0
            log.warning(REJOINED, self.launch.ordinal, step, exchange.steps_to_replay)

    def _check_not_trained_twice(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        if any(exchange.group.optimizer is optimizer for exchange in self.exchanges):
            raise UsageError(ALREADY_DISTRIBUTED)
        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        already_trained = {
            parameter for exchange in self.exchanges for parameter in trained_parameters(exchange.group.optimizer)
        }
        seen = set()
        for parameter in trained_parameters(optimizer):
            name = names.get(parameter, "a parameter")
            if parameter in seen:
                raise UsageError(f"{name} is given to the optimizer twice, so it would be updated twice; list it once")
            if parameter in already_trained:
                raise UsageError(
                    f"{name} is trained by two optimizers, but parameter servers allow only one; remove it from one of "
                    f"them, or use topology {WITHOUT_SERVERS}. If the script creates an optimizer in each epoch, "
                    "create one before the loop instead"
                )
            seen.add(parameter)
