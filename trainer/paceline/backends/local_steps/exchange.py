"""Steps that a worker makes with the script's own optimizer, and now and then an exchange of what they changed.

The servers' parameters are kept as the worker took them over (the *anchor*). At an exchange the anchor minus the
worker's parameters travels as a gradient does, in the anchor's own memory; the servers apply SGD to the mean of all,
and the answer is the next anchor (DiLoCo, arXiv 2311.08105, algorithm 1).

With `overlapSteps` the worker goes on while that is under way, and adds what these steps changed to what it takes over
(Streaming DiLoCo, arXiv 2501.18512, overlaps likewise, and mixes the two).
"""

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import is_not
from typing import Any

import torch

from paceline._torch.tensor_watcher import Changed, TensorWatcher
from paceline._torch.tensors import transient_buffers, uncompiled
from paceline.backends.local_steps import change_codec
from paceline.backends.local_steps.learner import Learner, LearnerExchange, LearnerGradients
from paceline.backends.parameter_server.client.exchange import BegunPush, Exchange, ModelAndOptimizer
from paceline.backends.parameter_server.client.gradient_buckets import GradientBuckets
from paceline.backends.parameter_server.client.untrained_changes import Place, UntrainedChanges, place_of
from paceline.control.own_process import OwnProcess
from paceline.model.description import ADDED_LATE, trained_parameters
from paceline.model.signature import TRAINABLE
from paceline.model.tensor_bytes import memory
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.telemetry.worker.telemetry import WorkerTelemetry
from paceline.telemetry.worker.wait_time import Waiting
from paceline_core.buckets import Bucket
from paceline_core.errors import UsageError
from paceline_core.finiteness import NONFINITE
from paceline_core.knobs import Encoding, LocalRounds
from paceline_core.launch import Launch

NOTED = 4  # parameters of which some elements are compared
LEAST_WEIGHT = 1e-9  # of a change without steps, which only has an update made
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class UnderWay:
    """A push whose answer is taken so many `steps` later, and the parameters as they were when it began."""

    push: BegunPush
    parameters: Sequence[torch.Tensor] = ()
    steps: int = 0


class LocalExchange:
    """Stands where an Exchange does, for one pair of a model and an optimizer.

    `called` tells the newest version for which the servers have called the workers; `samples` how many are in the batch
    that this worker was given last. Of a `learner` with several processes all come to the same decisions.
    """

    shared = 0, 0  # for the servers merge parameters and buffers
    repeats = 0  # what another process in this worker's place had not brought is made again

    def __init__(
        self,
        launch: Launch,
        pair: ModelAndOptimizer,
        telemetry: WorkerTelemetry,
        observer: Observer,
        others: Collection[torch.Tensor],
        total_steps: int | None,
        called: Callable[[], int],
        samples: Callable[[], int],
        learner: Learner | None = None,
    ) -> None:
        assert launch.spec.knobs.local is not None, "made where workers make steps of their own"
        self._local, self.pair, self._clock, self._total = launch.spec.knobs.local, pair, telemetry.clock, total_steps
        self._called, self._samples = called, samples
        self.parameters = trained_parameters(pair.optimizer)
        self._buffers = averaged_buffers(pair)
        here = [tensor for tensor in self._tensors() if tensor is not None]
        self._anchor = [torch.empty(t.shape, dtype=t.dtype, device="cpu").copy_(t.detach()) for t in here]
        outer = outer_optimizer(self._local, self._anchor[: len(self.parameters)], self._anchor[len(self.parameters) :])
        is_exact = self._local.encoding is Encoding.FLOAT32
        # what rounding has left out, to be sent with the next change
        self._rounded = [] if is_exact else [torch.zeros_like(anchor) for anchor in self._anchor]
        exchange = partial(
            Exchange, launch, replace(pair, optimizer=outer), telemetry, observer, others, is_watched=False,
            encode=None if is_exact else self._encode,
        )  # fmt: skip
        self._learner = learner
        self._exchange, self.gradients = (
            self._join_alone(exchange, observer) if learner is None else self._join_with(learner, exchange, observer)
        )
        self.untrained = self._exchange.untrained
        self._own = OwnProcess()
        self._made, self._weight = 0, 0  # steps since the last exchange began, and the samples behind them
        self._under_way: UnderWay | None = None
        self._is_owed = False  # the last change came too late for its update: it is in the next, if there is one
        self.steps = 0  # in all
        self._is_early = False  # the steps that the script makes now were made before it had come to its place
        self.save_asked, self.save_last = 0, False
        self._owed = 0, False  # the same, of an answer that came before a step
        self._watcher = TensorWatcher(lambda: self.parameters)
        self._since_step = TensorWatcher(lambda: self.parameters, self._sampled_parameters)
        self._constrains = False  # whether the script has changed the parameters after the last two steps, too
        self._install()

    def _join_alone(
        self, exchange: Callable[[], Exchange], observer: Observer
    ) -> tuple[Exchange | LearnerExchange, GradientBuckets | LearnerGradients]:
        for parameter in self.parameters:
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(observer.gradient_ready)
        made = exchange()
        return made, made.gradients

    def _join_with(
        self, learner: Learner, exchange: Callable[[], Exchange], observer: Observer
    ) -> tuple[Exchange | LearnerExchange, GradientBuckets | LearnerGradients]:
        model, signature = self.pair.model, self.pair.signature
        made = LearnerExchange(learner, self._anchor, exchange, UntrainedChanges(model, signature))
        learner.spread([*model.parameters(), *model.buffers()])
        names = [info.name for info in signature.parameters[: len(self.parameters)]]
        return made, LearnerGradients(learner.reducer(names, Waiting(observer)), learner.buffers())

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The script's."""
        return self.pair.optimizer

    @property
    def number(self) -> int:
        """Of the last exchange that has begun."""
        return self._exchange.number + (self._under_way is not None)

    @number.setter
    def number(self, number: int) -> None:
        self._exchange.number = number

    @property
    def version(self) -> int:
        """Updates that the parameters hold which this worker last took over."""
        return self._exchange.version

    @property
    def is_between(self) -> bool:
        """Whether steps were made that the servers do not have."""
        return self._made > 0

    @property
    def is_over(self) -> bool:
        """Whether the training has made its updates."""
        return self._local.updates is not None and self._exchange.version >= self._local.updates

    @property
    def leaves_out(self) -> bool:
        """Whether the step to come does not count."""
        return self._is_early

    def begins(self) -> None:
        """The script's optimizer is about to make a step.

        What the script has set since the last exchange, as by load_state_dict(), is no change that steps have made: it
        is told by itself, and is for all, but that of one in a lost worker's place. What it does to them after each
        step, as to keep them within bounds, belongs to the steps.
        """
        self._own.demand("step() of the optimizer")
        if isinstance(self.gradients, LearnerGradients):
            self.gradients.settle()
        constrained, has_written = self._constrains, self._since_step.was_overwritten()
        self._constrains = has_written and self.steps > 0
        if self._under_way is not None and not self._made and self._decides(lambda: has_written and not constrained):
            self._take_over(self._under_way, installs=False)
        if self._made or self._under_way or self._is_early:
            return
        if not self._decides(lambda: not (constrained and has_written) and self._is_set()):
            return
        if self._exchange.begins_anew and not self.steps:
            log.warning("the training is at version %d: what the script loaded is not taken over", self.version)
            self._install()
            return
        for anchor, tensor in self._held():
            anchor.copy_(tensor.detach())
            anchor.grad = None
        self._exchange.step({"weight": 1.0}, changed=self._all)
        self._owed = self._exchange.save_asked, self._exchange.save_last
        self._install()

    def step(self) -> LastStep:
        """The script's optimizer has made a step: go on, or exchange what changed and take over what came of all."""
        if self._is_early:
            return LastStep(self._exchange.version, 0, True, "")
        self._made, self.steps = self._made + 1, self.steps + 1
        self._weight += max(1, self._samples()) if self._local.by_samples else 1
        self._since_step.reset()
        (self.save_asked, self.save_last), self._owed = self._owed, (0, False)
        is_last, last = self.steps == self._total, LastStep(self._exchange.version, 0, True, "")
        if self._under_way is not None:
            push, goes_on = self._under_way.push, self._made < self._under_way.steps and not is_last
            if goes_on and not self._decides(lambda: self._is_called(push)):
                return last
            last = self._take_over(self._under_way)
            if self.is_over:
                return last
        wanted = self._exchange.local_steps  # in a run that follows another
        is_whole = self._made >= (wanted or self._local.steps) or is_last
        if is_whole or (not wanted and self._decides(lambda: self._called() >= self._exchange.version)):
            merged = self._merge(partial=not is_whole, waits=is_last)
            return last if self._under_way else merged
        return last

    def takes_place(self, number: int, reached: int = 0, is_early: bool = False) -> None:
        """This worker goes on where another was after exchange `number`; what that had not brought is made again."""
        reached = max(number, reached, self._exchange.reached)
        self._exchange.takes_place(reached, reached)
        self._is_early = is_early and number > 0

    def take_anew(self) -> None:
        """Take parameters and buffers as they are on the servers, whatever the script has made of them here."""
        self._is_early, self._made = False, 0
        self._exchange.take_anew()
        self._install()

    def given_state(self) -> None:
        """The same."""

    def leave(self) -> None:
        """Bring the steps since the last exchange, or what the script has set after them (best weights), and leave."""
        is_between = self._made > 0 or self._under_way is not None
        is_set = self._decides(lambda: not (self._constrains and is_between) and self._since_step.was_overwritten())
        if self._under_way is not None:
            self._take_over(self._under_way, installs=not is_set)
        if is_set and (self._made or self._decides(self._is_set)):
            for anchor, tensor in self._held():
                anchor.copy_(tensor.detach())
            self._exchange.leave(self._all)
            return
        if (self._made or self._is_owed) and not self.is_over:
            self._merge(partial=False, waits=True)
        self._exchange.leave()

    def _decides(self, ask: Callable[[], int]) -> int:
        """What the first process of a learner says, for all of them."""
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
        """Whether the script has made other parameters of those that came of the last exchange."""
        changed = self._watcher.changes()
        if changed.certain:
            return True
        return any(not torch.equal(self._anchor[i], self.parameters[i].detach().to("cpu")) for i in changed.possible)

    @property
    def traffic(self) -> tuple[int, int]:
        """Payload bytes sent and received since the start, or since a connection was made anew."""
        return self._exchange.traffic

    def _merge(self, partial: bool, waits: bool) -> LastStep:
        """Push what changed. Unless it `waits`, the worker may go on before it takes over what comes of it."""
        self._clock.enter("encode")
        now = trained_parameters(self.pair.optimizer)
        if len(now) != len(self.parameters) or any(map(is_not, now, self.parameters)):
            raise UsageError(ADDED_LATE)
        for number, (anchor, tensor) in enumerate(self._held()):
            anchor.sub_(tensor.detach().to("cpu"))
            is_kept = not anchor.any() and not (self._rounded and self._rounded[number].any())  # as a frozen one
            anchor.grad = None if is_kept else anchor.detach()  # in the same memory
        weight = float(max(1, self._weight)) if self._local.by_samples else 1.0
        weight = weight if self._made else LEAST_WEIGHT
        push = self._exchange.push({"weight": weight, "local": self._made, "partial": partial, "last": waits})
        self._made = self._weight = 0
        steps, follows = self._local.overlap, self._exchange.local_steps > 0
        if waits or not steps:
            return self._take_over(UnderWay(push))
        held = [parameter.detach().clone() for parameter in self.parameters]
        self._under_way = UnderWay(push, held, min(steps, self._decides(push.wanted) or steps) if follows else steps)
        return LastStep(self._exchange.version, 0, True, "")

    def _is_called(self, push: BegunPush) -> bool:
        """Whether what came of a push is here, and cannot wait: the round after it is about to end, or the training."""
        answer = push.answer
        if answer is None or self._exchange.local_steps:
            return False
        return answer.last or self._called() >= answer.version

    def _take_over(self, it: UnderWay, installs: bool = True) -> LastStep:
        """Wait for what came of all; the steps that were made meanwhile are kept, unless they were the last."""
        self._under_way = None
        if it.parameters:
            self._clock.enter("wait")
        before, last = self._exchange.version, self._exchange.take(it.push)
        self._is_owed = last.accepted and last.version == before + last.staleness  # else the update is one more
        if self._exchange.save_asked:
            self.save_asked, self.save_last = self._exchange.save_asked, self._exchange.save_last
        is_odd = last.reason == NONFINITE
        if installs:
            keeps = bool(it.parameters) and not is_odd and not self.is_over
            self._install(
                [before.neg_().add_(now.detach()) for now, before in zip(self.parameters, it.parameters, strict=True)]
                if keeps
                else None
            )
        if is_odd:
            self._weight = 0  # what was made meanwhile is left out too
            self._mend()
        if not last.accepted:  # that may have been no number, whatever it was rejected for
            for rest in self._rounded:
                rest.zero_()
        return last

    def _encode(self, bucket: Bucket) -> list[memoryview]:
        """A bucket of what changed in fewer bits. What rounding leaves out is kept for the next time.

        Buffers travel as they are: rounded, a small variance beside a large one may be negative.
        """
        out = []
        for cut in bucket.slices:
            part = slice(cut.start, cut.stop)
            rest, change = self._rounded[cut.parameter].view(-1)[part], self._anchor[cut.parameter].view(-1)[part]
            is_absent = self._anchor[cut.parameter].grad is None
            if cut.parameter >= len(self.parameters):  # a buffer: its next change does not add to this one
                out.append(memory(torch.zeros_like(change) if is_absent else change))
                continue
            if is_absent:
                out.append(memory(change_codec.encode(torch.zeros_like(rest), self._local.encoding)))
                continue
            rest.add_(change)
            data = change_codec.encode(rest, self._local.encoding)
            rest.sub_(change_codec.decode(data, rest.numel(), self._local.encoding))
            out.append(memory(data))
        return out

    def _tensors(self) -> list[torch.Tensor | None]:
        """What is merged, as it is here: parameters, and the buffers that stand under their names now."""
        return [*self.parameters, *(table.get(key) for table, key in self._buffers)]

    def _held(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Each anchor with its tensor; one that the script has taken away counts as unchanged."""
        for anchor, tensor in zip(self._anchor, self._tensors(), strict=True):
            yield anchor, anchor if tensor is None else tensor

    def _install(self, since: Sequence[torch.Tensor] | None = None) -> None:
        """Take over what the servers have, with what the worker's steps have changed `since` it was asked for.

        The buffers are then as the worker has them: they are in the next mean.
        """
        with torch.no_grad():
            if since is None:
                for anchor, tensor in self._held():
                    tensor.copy_(anchor)
            else:
                for anchor, parameter, change in zip(self._anchor, self.parameters, since, strict=False):
                    parameter.copy_(anchor).add_(change)
        self._watcher.reset()
        self._since_step.reset()

    def _mend(self) -> None:
        """What this worker's steps had made was no number: nor may be what its optimizer remembers of them."""
        log.warning("this worker's parameters were not finite: it goes on from the others'")
        for state in self.pair.optimizer.state.values():
            for value in state.values():
                if isinstance(value, torch.Tensor) and value.is_floating_point():
                    torch.nan_to_num_(value, nan=0.0, posinf=0.0, neginf=0.0)


def outer_optimizer(
    local: LocalRounds, parameters: Sequence[torch.Tensor], buffers: Sequence[torch.Tensor]
) -> torch.optim.Optimizer:
    """The servers' optimizer: SGD for parameters; buffers become their mean."""
    groups: list[dict[str, Any]] = [{"params": list(parameters)}]
    if buffers:
        groups.append({"params": list(buffers), "lr": 1.0, "momentum": 0.0, "nesterov": False})
    return torch.optim.SGD(groups, lr=local.learning_rate, momentum=local.momentum, nesterov=local.nesterov)


def merging_optimizer(
    local: LocalRounds, model: torch.nn.Module, optimizer: torch.optim.Optimizer
) -> torch.optim.Optimizer:
    """The same, of the tensors that a worker's own model has: what its signature describes."""
    return outer_optimizer(local, trained_parameters(optimizer), [buffer for _, buffer in _averaged(model)])


def averaged_buffers(pair: ModelAndOptimizer) -> list[Place]:
    """Where the buffers are that this pair merges."""
    model = uncompiled(pair.model)
    return [place_of(model, name) for name, _ in _averaged(model)]


def _averaged(model: torch.nn.Module) -> list[tuple[str, torch.Tensor]]:
    """Buffers that may follow the data, as BatchNorm's: of the state dict, and finite, which a mask may not be."""
    model = uncompiled(model)
    kept = [it for it in model.named_buffers() if it[0] not in transient_buffers(model)]
    real = [(name, it) for name, it in kept if str(it.dtype).removeprefix("torch.") in TRAINABLE]
    return [(name, it) for name, it in real if it.numel() and torch.isfinite(it).all()]
