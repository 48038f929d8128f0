"""Let the script's own optimizer make the steps, and exchange their combined change at the end of each round.

The worker keeps the servers' parameters as it received them: the *anchor*. It sends the anchor minus its own parameters
like a gradient, in the anchor's memory. The servers apply SGD to the mean of all workers, and their answer is the next
anchor (DiLoCo, arXiv 2311.08105, algorithm 1).

With `overlapSteps`, the worker keeps stepping during the exchange, and adds those steps' change to the answer.
Streaming DiLoCo (arXiv 2501.18512) overlaps in the same way, but interpolates between the two.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from paceline.base._torch.optimizer_hooks import ADDED_LATE
from paceline.base._torch.tensors import transient_buffers, uncompiled
from paceline.base.parameters import trained_parameters, trains_exactly
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.probe.wait_time import Waiting
from paceline.diagnosis.telemetry.worker_telemetry import WorkerTelemetry
from paceline.training._torch.tensor_watcher import Changed, TensorWatcher
from paceline.training.backends.parameter_server.client.exchange import (
    Exchange,
    LocalRound,
    ModelAndOptimizer,
    PendingPush,
)
from paceline.training.backends.parameter_server.client.gradient_buckets import GradientBuckets
from paceline.training.backends.parameter_server.client.untrained_changes import TensorSlot, UntrainedChanges, slot_of
from paceline.training.backends.parameter_server.local_steps.learner_rounds import LearnerExchange, LearnerGradients
from paceline.training.backends.parameter_server.pod.learner import Learner
from paceline.training.control.own_process import OwnProcess
from paceline.training.model import codec
from paceline.training.model.signature import TRAINABLE
from paceline.training.model.tensor_bytes import memory
from paceline_core.errors import UsageError
from paceline_core.knobs import Encoding, LocalRounds
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.updates.buckets import Bucket

NOTED = 4  # The number of parameters that are sampled for changes.
LEAST_WEIGHT = 1e-9  # The weight of a change without steps, which only triggers an update.
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class PendingMerge:
    """A push whose answer is installed `steps` steps later, with the leader's parameters at the time of the push."""

    push: PendingPush
    parameters: Sequence[torch.Tensor] = ()
    steps: int = 0


class LocalExchange:
    """The counterpart of Exchange for local steps.

    `called` returns the newest version for which the servers have requested changes, and `samples` the size of the
    newest batch. All processes of a `learner` make the same decisions. Only its leader keeps the anchor; the
    others get the leader's model after each exchange.
    """

    shared = 0, 0  # The servers merge parameters and buffers.
    steps_to_replay = 0  # Steps that a lost worker had not sent are trained again, not replayed.

    def __init__(
        self,
        launch: ProcessSettings,
        group: ModelAndOptimizer,
        telemetry: WorkerTelemetry,
        phase_hooks: PhaseHooks,
        others: Collection[torch.Tensor],
        total_steps: int | None,
        called: Callable[[], int],
        samples: Callable[[], int],
        learner: Learner | None = None,
    ) -> None:
        assert launch.spec.knobs.local is not None, "made where workers make steps of their own"
        self._local = launch.spec.knobs.local
        self.group = group
        self.optimizer = group.optimizer
        self._clock = telemetry.clock
        self._total = total_steps
        self._called = called
        self._samples = samples
        self.parameters = trained_parameters(group.optimizer)
        self._buffers = averaged_buffers(group)
        self._is_leader = learner is None or learner.is_leader
        here = [tensor for tensor in self._tensors() if tensor is not None] if self._is_leader else []
        self._anchor = [torch.empty(t.shape, dtype=t.dtype, device="cpu").copy_(t.detach()) for t in here]
        is_exact = self._local.encoding is Encoding.FLOAT32
        # The quantization error, which is added to the next change.
        self._rounded = [] if is_exact else [torch.zeros_like(anchor) for anchor in self._anchor]

        def exchange() -> Exchange:
            count = len(self.parameters)
            outer = replace(group, optimizer=outer_optimizer(self._local, self._anchor[:count], self._anchor[count:]))
            encode = None if is_exact else self._encode
            return Exchange(launch, outer, telemetry, phase_hooks, others, is_watched=False, encode=encode)

        self._learner = learner
        self._exchange, self.gradients = (
            self._join_alone(exchange, phase_hooks)
            if learner is None
            else self._join_with(learner, exchange, phase_hooks)
        )
        self.untrained = self._exchange.untrained
        self._own = OwnProcess()
        # The steps since the last exchange began, and their total weight.
        self._round_steps = 0
        self._weight = 0
        self._pending_merge: PendingMerge | None = None
        self._is_owed = False  # The last change missed its update, and will be part of the next one, if there is one.
        self.steps = 0  # All steps of the script's optimizer.
        self._merged_at = 0  # `steps` when the model was last the servers' model.
        self.skips_step = False  # The script is stepping before it has reached the snapshot's data position.
        self.save_requested = 0
        self.save_last = False
        self.update_seconds = 0.0  # Most steps wait for no update.
        self._owed = 0, False  # A checkpoint request that arrived before a step.
        self._watcher = TensorWatcher(lambda: self.parameters)
        self._since_step = TensorWatcher(lambda: self.parameters, self._sampled_parameters)
        self._constrains = False  # The script also changed the parameters after the previous step.
        self._install()

    def _join_alone(
        self, exchange: Callable[[], Exchange], phase_hooks: PhaseHooks
    ) -> tuple[Exchange | LearnerExchange, GradientBuckets | LearnerGradients]:
        for parameter in self.parameters:
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(phase_hooks.gradient_ready)
        joined = exchange()
        return joined, joined.gradients

    def _join_with(
        self, learner: Learner, exchange: Callable[[], Exchange], phase_hooks: PhaseHooks
    ) -> tuple[Exchange | LearnerExchange, GradientBuckets | LearnerGradients]:
        model = self.group.model
        signature = self.group.signature
        joined = LearnerExchange(learner, exchange, UntrainedChanges(model, signature))
        learner.spread([*model.parameters(), *model.buffers()])
        names = [info.name for info in signature.parameters[: len(self.parameters)]]
        return joined, LearnerGradients(learner.reducer(names, Waiting(phase_hooks)), learner.buffers())

    @property
    def number(self) -> int:
        """Return the number of the last exchange that has started."""
        return self._exchange.number + (self._pending_merge is not None)

    @property
    def version(self) -> int:
        """Return the version of the parameters that this worker last installed."""
        return self._exchange.version

    @property
    def is_between(self) -> bool:
        """Return True if this worker has made local steps that it has not pushed yet."""
        return self._round_steps > 0

    @property
    def unmerged_steps(self) -> int:
        """Return the number of local steps not yet merged into the servers' model, or 0 once training is over."""
        return 0 if self.is_over else self.steps - self._merged_at

    @property
    def is_over(self) -> bool:
        """Return True if the training has made all its updates."""
        return self._local.updates is not None and self._exchange.version >= self._local.updates

    def before_step(self) -> None:
        """Handle the script's own changes to the parameters before a step.

        Parameters that it has set since the last exchange, for example with load_state_dict(), are sent separately and
        apply to all workers, unless this is a restarted replacement. A change that it makes after every step, such as
        clamping, counts as part of the steps.
        """
        self._own.check("step() of a distributed optimizer")
        if isinstance(self.gradients, LearnerGradients):
            self.gradients.settle()
        constrained = self._constrains
        has_written = self._since_step.was_overwritten()
        self._constrains = has_written and self.steps > 0
        if (
            self._pending_merge is not None
            and not self._round_steps
            and self._decides(lambda: has_written and not constrained)
        ):
            self._take_over(self._pending_merge, installs=False)
        if self._round_steps or self._pending_merge or self.skips_step:
            return
        if not self._decides(lambda: not (constrained and has_written) and self._is_set()):
            return
        if self._exchange.is_restarted_replacement and not self.steps:
            log.warning("the training is at version %d, so the state that the script loaded is ignored", self.version)
            self._install()
            return
        for anchor, tensor in self._anchored():
            anchor.copy_(tensor.detach())
            anchor.grad = None
        self._exchange.step(LocalRound(), changed=self._all)
        self._owed = self._exchange.save_requested, self._exchange.save_last
        self._install()

    def step(self) -> LastStep:
        """Count a step of the script's optimizer, and exchange with the servers if the round is over."""
        if self.skips_step:
            return LastStep(self._exchange.version, 0, True, "")
        self._round_steps = self._round_steps + 1
        self.steps = self.steps + 1
        self._weight += max(1, self._samples()) if self._local.by_samples else 1
        self._since_step.reset()
        (self.save_requested, self.save_last) = self._owed
        self._owed = (0, False)
        is_last = self.steps == self._total
        last = LastStep(self._exchange.version, 0, True, "")
        if self._pending_merge is not None:
            push = self._pending_merge.push
            continues = self._round_steps < self._pending_merge.steps and not is_last
            if continues and not self._decides(lambda: self._is_called(push)):
                return last
            last = self._take_over(self._pending_merge)
            if self.is_over:
                return last
        wanted = self._exchange.local_steps  # Set only when replaying a recorded run.
        is_whole = self._round_steps >= (wanted or self._local.steps) or is_last
        if is_whole or (not wanted and self._decides(lambda: self._called() >= self._exchange.version)):
            merged = self._merge(partial=not is_whole, waits=is_last)
            return last if self._pending_merge else merged
        return last

    def end_round(self) -> bool:
        """Merge the steps since the last exchange and install the result. Return False if nothing was merged.

        If the script has loaded weights after its last step, they are not overwritten, and `leave` sends them.
        """
        if not (self._round_steps or self._pending_merge):
            return False
        if self._decides(lambda: not self._constrains and self._since_step.was_overwritten()):
            return False
        if self._pending_merge is None and self._exchange.local_steps > self._round_steps:
            return False  # The recorded run that is being replayed did not end its round here.
        self.save_requested = 0
        if self._pending_merge is not None:
            self._take_over(self._pending_merge)
        if self._round_steps and not self.is_over:
            self._merge(partial=False, waits=True)
        if self.save_requested:
            self._owed = self.save_requested, self.save_last
        self._clock.enter("other")
        return True

    def open_round(self) -> dict[str, Any]:
        """Return the state of the unfinished round, for a snapshot.

        It holds what the servers do not have: the quantization error, and the model's tensors if there are steps that
        were not pushed.
        """
        has_steps = self._round_steps > 0 and self._pending_merge is None
        return {
            "version": self.version,
            "errors": self._rounded,
            "steps": self._round_steps if has_steps else 0,
            "weight": self._weight if has_steps else 0,
            "tensors": [tensor for _, tensor in self._anchored()] if has_steps else [],
            "buffers": _not_averaged(self.group.model) if has_steps else {},
        }

    @torch.no_grad()
    def resume_round(self, saved: Mapping[str, Any]) -> None:
        """Restore the state from `open_round`.

        Its local steps are dropped if the servers' version has changed since.
        """
        for error, value in zip(self._rounded, saved["errors"], strict=False):
            error.copy_(value)
        if saved["steps"] and saved["version"] == self.version:
            for tensor, value in zip(self._tensors(), saved["tensors"], strict=True):
                if tensor is not None:
                    tensor.copy_(value)
            for name, buffer in _not_averaged(self.group.model).items():
                buffer.copy_(saved.get("buffers", {}).get(name, buffer))
            self._round_steps = saved["steps"]
            self._weight = saved["weight"]
            self._merged_at = self.steps - self._round_steps
            self._since_step.reset()

    def resume_after(self, number: int) -> None:
        """Continue the count of exchanges from a snapshot."""
        self._exchange.resume_after(number)

    def resume_at(self, steps: int) -> None:
        """Continue the count of steps from a snapshot."""
        self.steps = steps
        self._merged_at = steps

    def replace_lost_worker(self, number: int, reached: int = 0, is_early: bool = False) -> None:
        """Replace a lost worker after its exchange `number`. The steps that it had not sent are trained again."""
        reached = max(number, reached, self._exchange.reached)
        self._exchange.replace_lost_worker(reached, reached)
        self.skips_step = is_early and number > 0

    def refetch(self) -> None:
        """Fetch parameters and buffers from the servers, discarding the script's local changes."""
        self.skips_step = False
        self._round_steps = 0
        self._exchange.refetch()
        self._install()

    def loaded_state(self) -> None:
        """Return None, because the script's optimizer holds its own state."""

    def leave(self) -> None:
        """Send the steps since the last exchange, or weights that the script loaded after them, and disconnect."""
        is_between = self._round_steps > 0 or self._pending_merge is not None
        is_set = self._decides(lambda: not (self._constrains and is_between) and self._since_step.was_overwritten())
        if self._pending_merge is not None:
            self._take_over(self._pending_merge, installs=not is_set)
        if is_set and (self._round_steps or self._decides(self._is_set)):
            for anchor, tensor in self._anchored():
                anchor.copy_(tensor.detach())
            self._exchange.leave(self._all)
            return
        if (self._round_steps or self._is_owed) and not self.is_over:
            self._merge(partial=False, waits=True)
        self._exchange.leave()

    def _decides(self, ask: Callable[[], int]) -> int:
        """Return `ask()`. In a learner, only the local leader calls it, and every process gets that result."""
        return ask() if self._learner is None else self._learner.decide(ask)

    @property
    def _all(self) -> Changed:
        return Changed(list(range(len(self._anchor))), [])

    def _sampled_parameters(self) -> list[int]:
        """Choose a few trained parameters to watch: loading weights or swapping in averages changes all of them."""
        everything = range(len(self.parameters))
        trained = [index for index in everything if self.parameters[index].requires_grad] or everything
        return [*trained[:: max(1, len(trained) // NOTED)], trained[-1]]

    def _is_set(self) -> bool:
        """Return True if the script has changed the parameters that came from the last exchange."""
        changed = self._watcher.changes()
        if changed.certain:
            return True
        return any(not torch.equal(self._anchor[i], self.parameters[i].detach().to("cpu")) for i in changed.possible)

    @property
    def traffic(self) -> tuple[int, int]:
        """Return the payload bytes sent and received since the start or the last reconnect."""
        return self._exchange.traffic

    def _merge(self, partial: bool, waits: bool) -> LastStep:
        """Push the round's parameter change to the servers.

        If `waits` is False, the worker may continue training before the answer is installed.
        """
        self._clock.enter("encode")
        if not trains_exactly(self.optimizer, self.parameters):
            raise UsageError(ADDED_LATE)
        for number, (anchor, tensor) in enumerate(self._anchored()):
            anchor.sub_(tensor.detach().to("cpu"))
            # For example, a frozen parameter.
            is_kept = not anchor.any() and not (self._rounded and self._rounded[number].any())
            anchor.grad = None if is_kept else anchor.detach()  # It shares the anchor's memory.
        weight = float(max(1, self._weight)) if self._local.by_samples else 1.0
        weight = weight if self._round_steps else LEAST_WEIGHT
        push = self._exchange.push(LocalRound(weight, self._round_steps, partial, last=waits))
        self._round_steps = self._weight = 0
        steps = self._local.overlap
        follows = self._exchange.local_steps > 0
        if waits or not steps:
            return self._take_over(PendingMerge(push))
        parameters = [parameter.detach().clone() for parameter in self.parameters] if self._is_leader else []
        self._pending_merge = PendingMerge(
            push, parameters, min(steps, self._decides(push.wanted) or steps) if follows else steps
        )
        return LastStep(self._exchange.version, 0, True, "")

    def _is_called(self, push: PendingPush) -> bool:
        """Return True if a push's answer has arrived and is urgent, because the next round or the training ends."""
        answer = push.answer
        if answer is None or self._exchange.local_steps:
            return False
        return answer.outcome.last or self._called() >= answer.version

    def _take_over(self, pending: PendingMerge, installs: bool = True) -> LastStep:
        """Wait for a push's answer, and install the merged parameters if `installs` is set.

        The change from steps made during the wait is added to them, unless the training is over or the push was not
        finite.
        """
        self._pending_merge = None
        if pending.steps:
            self._clock.enter("wait")
        before = self._exchange.version
        last = self._exchange.take(pending.push)
        self._is_owed = last.accepted and last.version == before + last.staleness  # An applied change adds a version.
        if self._exchange.save_requested:
            self.save_requested = self._exchange.save_requested
            self.save_last = self._exchange.save_last
        is_not_finite = last.reason == NONFINITE
        if installs:
            keeps = pending.steps > 0 and not is_not_finite and not self.is_over
            self._install(
                [
                    before.neg_().add_(now.detach())
                    for now, before in zip(self.parameters, pending.parameters, strict=self._is_leader)
                ]
                if keeps
                else None
            )
        if is_not_finite:
            self._weight = 0  # The steps made in the meantime are discarded too.
            self._clear_non_finite_state()
        if not last.accepted:  # Whatever the reason for the rejection, the quantization error may be NaN.
            for rest in self._rounded:
                rest.zero_()
        return last

    def _encode(self, bucket: Bucket) -> list[memoryview]:
        """Quantize a bucket of changes, and keep the error for the next round.

        Buffers are sent exactly: quantizing a small variance next to a large one could make it negative.
        """
        out = []
        for cut in bucket.slices:
            part = slice(cut.start, cut.stop)
            rest = self._rounded[cut.parameter].view(-1)[part]
            change = self._anchor[cut.parameter].view(-1)[part]
            is_absent = self._anchor[cut.parameter].grad is None
            if cut.parameter >= len(self.parameters):  # A buffer, whose changes do not accumulate.
                out.append(memory(torch.zeros_like(change) if is_absent else change))
                continue
            if is_absent:
                out.append(memory(codec.encode(torch.zeros_like(rest), self._local.encoding)))
                continue
            rest.add_(change)
            data = codec.encode(rest, self._local.encoding)
            rest.sub_(codec.decode(data, rest.numel(), self._local.encoding))
            out.append(memory(data))
        return out

    def _tensors(self) -> list[torch.Tensor | None]:
        """Return the tensors that are merged: the parameters, then the current buffers."""
        return [*self.parameters, *(table.get(key) for table, key in self._buffers)]

    def _anchored(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield (anchor, current tensor) pairs. For a tensor that the script has removed, yield its anchor twice."""
        for anchor, tensor in zip(self._anchor, self._tensors(), strict=self._is_leader):
            yield anchor, anchor if tensor is None else tensor

    def _install(self, since: Sequence[torch.Tensor] | None = None) -> None:
        """Install the servers' parameters, plus the change of the local steps `since` the push.

        With such a change, the local buffers are kept, and become part of the next mean.
        """
        with torch.no_grad():
            if since is None:
                self._merged_at = self.steps
                for anchor, tensor in self._anchored():
                    tensor.copy_(anchor)
            else:
                for anchor, parameter, change in zip(self._anchor, self.parameters, since, strict=False):
                    parameter.copy_(anchor).add_(change)
        if self._learner is not None:
            installed = self._tensors() if since is None else self.parameters
            self._learner.spread([tensor for tensor in installed if tensor is not None])
        self._watcher.reset()
        self._since_step.reset()

    def _clear_non_finite_state(self) -> None:
        """Zero the non-finite values in the optimizer state, after this worker's parameters were not finite."""
        log.warning("this worker's parameters were not finite, so it continues from those of the other workers")
        for state in self.optimizer.state.values():
            for value in state.values():
                if isinstance(value, torch.Tensor) and value.is_floating_point():
                    torch.nan_to_num_(value, nan=0.0, posinf=0.0, neginf=0.0)


def outer_optimizer(
    local: LocalRounds, parameters: Sequence[torch.Tensor], buffers: Sequence[torch.Tensor]
) -> torch.optim.Optimizer:
    """Return the servers' optimizer: SGD for parameters, and a plain mean for buffers."""
    groups: list[dict[str, Any]] = [{"params": list(parameters)}]
    if buffers:
        groups.append({"params": list(buffers), "lr": 1.0, "momentum": 0.0, "nesterov": False})
    return torch.optim.SGD(groups, lr=local.learning_rate, momentum=local.momentum, nesterov=local.nesterov)


def merging_optimizer(
    local: LocalRounds, model: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> torch.optim.Optimizer:
    """Return the outer optimizer over the model's own tensors, from which its signature is made."""
    return outer_optimizer(local, trained_parameters(optimizer), [buffer for _, buffer in _averaged(model)])


def averaged_buffers(group: ModelAndOptimizer) -> list[TensorSlot]:
    """Return the slots of the model's buffers that are averaged across workers."""
    model = uncompiled(group.model)
    return [slot_of(model, name) for name, _ in _averaged(model)]


def _not_averaged(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the persistent buffers that are never merged, such as BatchNorm's count of batches."""
    model = uncompiled(model)
    left_out = {*transient_buffers(model), *(name for name, _ in _averaged(model))}
    return {name: entry for name, entry in model.named_buffers() if name not in left_out}


def _averaged(model: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
    """Return the names and values of the buffers to average across workers, such as BatchNorm's statistics.

    These are the persistent, finite floating-point buffers. A mask with infinities is left out.
    """
    model = uncompiled(model)
    kept = [entry for entry in model.named_buffers() if entry[0] not in transient_buffers(model)]
    real = [(name, entry) for name, entry in kept if str(entry.dtype).removeprefix("torch.") in TRAINABLE]
    return [(name, entry) for name, entry in real if entry.numel() and torch.isfinite(entry).all()]
