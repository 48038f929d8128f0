"""All-reduce: every worker holds the whole model, and gradients are averaged over all of them in each step.

In a synchronous ring every worker shows the same step time: the slow one is the one that waits least. A worker's wait
is the time from its last own gradient to the moment when the mean of all is there.
"""

import json
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from paceline.backends.all_reduce.member import RingMember, meet, timeout
from paceline.backends.all_reduce.reducer import Reducer
from paceline.backends.all_reduce.ring_optimizer import RingOptimizer, make_ring_optimizer, with_sparse_gradients
from paceline.backends.all_reduce.worker_checkpoints import RingCheckpointing
from paceline.model.description import describe, gradient_bytes, trained_parameters
from paceline.model.signature import Signature
from paceline.recovery.dry_run import Rehearsed, rehearsal
from paceline.recovery.resume import OwnState
from paceline.recovery.ring.data_shares import DataShares
from paceline.recovery.ring.rebuild import RingRecovery
from paceline.recovery.ring.registered_modules import RegisteredModules
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.reporter import Reporter
from paceline.telemetry.worker.step_metrics import LastStep
from paceline.telemetry.worker.telemetry import Measuring
from paceline_core.errors import ModelMismatch, PacelineError, PeerLost, UsageError
from paceline_core.launch import Launch

log = logging.getLogger("paceline")


class Ring:
    """One worker's part in the ring: one or more pairs of a model and an optimizer."""

    def __init__(
        self,
        launch: Launch,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        measuring: Measuring,
        total_steps: int | None,
        own_state: OwnState,
    ) -> None:
        self.launch = launch
        self._pairs: list[RingOptimizer] = []
        self._rests = False  # nothing is reduced, whatever the script does
        self._models = [model]
        self._reducer_of: dict[torch.Tensor, Reducer] = {}
        parameters, signature = trained_parameters(optimizer), describe(model, optimizer)
        device = parameters[0].device
        backend = self._backend = _backend(launch, device)
        _demand_reducible(model, parameters, backend)
        observer = Observer(model, parameters, measuring.clock, measuring.injected_delay, self._expect(model))
        self._member = RingMember(launch, observer, signature, measuring, gradient_bytes(parameters), total_steps)
        self._store = meet(launch)
        self._own_state = own_state
        self._recovery = it = RingRecovery(
            launch, self._store, backend, timeout(launch), RegisteredModules(self._registered),
            DataShares(own_state.data_sets, launch.ordinal, launch.world_size), own_state.keep_soon,
        )  # fmt: skip
        self._member.join(self._store, it.connections, device, backend, it.generation)
        it.socket_queues = self._member.socket_queues
        own_state.last_gradient, own_state.last_forward = lambda: observer.last_ready, lambda: observer.last_forward
        own_state.when_asked(it.asked)
        self._checkpointing = RingCheckpointing(
            launch, self._store, own_state, self._member.reporter, self._pairs, measuring.clock, it.joins
        )
        own_state.when_restored(self._checkpointing.restore_again)
        it.ask_after = lambda: self._checkpointing.ask_after
        it.place_told = self._member.reporter.tell_place
        self._checkpointing.another_has_come = it.another_has_come
        if launch.replaced:
            own_state.keep(self._keep_place, launch.world_size)
        self._member.number = self._checkpointing.step
        if self._member.number:
            self._member.reporter.went_on(self._member.number)
        self._join(model, optimizer, signature)

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Train another pair too. Raises UsageError, ModelMismatch."""
        if any(pair.optimizer is optimizer for pair in self._pairs):
            raise UsageError("paceline.distribute() was called before with this optimizer: call it once for each")
        _demand_reducible(model, trained_parameters(optimizer), self._backend)
        again = any(each is model for each in self._models)
        if not again:
            self._models.append(model)
            self._member.observer.watch(model, self._expect(model))
        number = next(i for i, each in enumerate(self._models) if each is model)
        self._join(model, optimizer, describe(model, optimizer, number, again))

    @property
    def last(self) -> LastStep | None:
        """What came of the last step."""
        return self._member.steps.last

    @property
    def reporter(self) -> Reporter:
        """Who tells the coordinator of this worker."""
        return self._member.reporter

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients without reducing them."""
        self._pause(True)
        try:
            yield
        finally:
            self._pause(False)

    @contextmanager
    def rehearsal(self) -> Iterator[Rehearsed]:
        """Within it no gradient is reduced, and no step is made."""
        self._rests = True
        self._pause(True)
        try:
            with rehearsal(self._models, [pair.optimizer for pair in self._pairs], self._member.observer) as done:
                yield done
        finally:
            self._rests = False
            self._pause(False)
            for reducer in dict.fromkeys(each for pair in self._pairs for each in pair.reducers):
                reducer.forget()

    def tell_rest(self) -> None:
        """The script has failed: tell what is known of its last steps."""
        self._member.reporter.tell_rest()

    def leave(self) -> None:
        """Write the weights (worker 0), and tell that this worker is done."""
        self._checkpointing.leave()
        if self._recovery.is_first:
            self._member.save(self._models)
        if self._member.ends_uncompared() and all(pair.unchanged for pair in self._pairs):
            self._tell_weights()
        self._member.leave()

    def explain(self, error: BaseException) -> BaseException:
        """What to tell of an error that ended the script. In a step that is made again it is not the script's own."""
        if any(pair.repeats and pair.is_within for pair in self._pairs) and not isinstance(error, PacelineError):
            lost = PeerLost(
                f"worker-{self.launch.ordinal} cannot take the lost one's place alone: the optimizer fails without "
                f"gradients, as in a step that is made again: {error}"
            )
            lost.__cause__ = error
            return lost
        return self._member.explain(error)

    def before_update(self, pair: RingOptimizer) -> None:
        """The gradients are final."""
        self._checkpointing.step_begins(pair)
        self._member.steps.sample_norm(pair.parameters, pair.optimizer)
        self._member.clock.enter("apply")

    def not_finite(self, pair: RingOptimizer, name: str, own: str | None) -> None:
        """The mean gradient of a parameter is not finite, and perhaps this worker's own of one. Raises NotFinite."""
        self._member.not_finite(self._pairs.index(pair), pair.number + 1, name, own)

    def after_update(self, pair: RingOptimizer, skipped: bool) -> None:
        """A step has ended, of whichever pair."""
        if pair.repeats:
            self._repeated(pair)
            return
        self._recovery.stepped(pair)
        pair.number += 1
        self._member.step_ended(pair.gradient_bytes, skipped)
        if self._member.weights_due():
            self._tell_weights()
        self._checkpointing.step_ended(pair)

    def _join(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, signature: Signature) -> None:
        """Make the pair's model the same everywhere, and reduce its gradients from now on."""
        self._compare(signature)
        group, joins = self._recovery.new_group(), self._recovery.takes_over(len(self._pairs))
        number = self._checkpointing.add(model, optimizer, signature, self._reducer_of)
        names = [info.name for info in signature.parameters]
        gradients = self.launch.spec.gradients
        made = make_ring_optimizer(
            model, optimizer, names, self._reducer_of, group, gradients, self, self._member.waiting,
            joins,
        )  # fmt: skip
        made.number, made.is_repeatable = number, self.launch.replaced
        self._pairs.append(made)
        repeats = self._recovery.joined(made, self._own_state.shared)
        self._checkpointing.ask_after = self._recovery.next_question(self._checkpointing.ask_after)
        if joins:
            self._member.reporter.repeats = self._member.reporter.repeats or repeats > 0
            log.warning(
                "worker-%d goes on where it was lost: after step %d, with %d to repeat",
                self.launch.ordinal, number, repeats,
            )  # fmt: skip
        self._checkpointing.added()
        self._member.clock.end_step()

    def _repeated(self, pair: RingOptimizer) -> None:
        """A step was left out that had been made, and told, before. Raises PeerLost."""
        if self._own_state.waits_for_data:
            raise PeerLost(
                f"worker-{self.launch.ordinal} cannot take the lost one's place alone: the script makes a step before "
                "it asks paceline.shard() for a batch"
            )
        pair.number += 1
        self._member.step_repeated()
        self._checkpointing.step_repeated(pair)
        self._recovery.stepped(pair)
        self._member.reporter.repeats = any(each.repeats for each in self._pairs)

    def _registered(self) -> dict[str, torch.nn.Module]:
        """The modules that the script gave to paceline.state() and that are no part of what is trained."""
        trained = {id(p) for model in self._models for p in [*model.parameters(), *model.buffers()]}
        return {
            name: module
            for name, module in self._own_state.modules().items()
            if not any(id(p) in trained for p in [*module.parameters(), *module.buffers()])
        }

    def _keep_place(self, step: int, optimizers: int, state: bytes) -> None:
        """Tell where this worker is, as long as another could go on there."""
        own = self._own_state  # whose modules come from the others
        unrepeatable = own.unrepeatable(own.modules().values()) or self._recovery.obstacle() is not None
        supersedes = self._recovery.has_divided_anew()  # who repeated steps from before would read other data in them
        self._member.reporter.keep_place(step, optimizers, b"" if unrepeatable else state, supersedes)

    def _compare(self, signature: Signature) -> None:
        key = f"paceline/model-{len(self._pairs)}"
        if self.launch.ordinal == 0:
            self._store.set(key, json.dumps(signature.to_json()))
            return
        difference = Signature.from_json(json.loads(self._store.get(key))).difference(signature)
        if difference:
            raise ModelMismatch(f"worker-{self.launch.ordinal} trains another model than worker-0: {difference}")

    def _expect(self, model: torch.nn.Module) -> Callable[[], None]:
        def backward_begins() -> None:
            for pair in self._pairs:
                if pair.model is model:
                    for reducer in pair.reducers:
                        reducer.expect()

        return backward_begins

    def _pause(self, paused: bool) -> None:
        for pair in self._pairs:
            for reducer in pair.reducers:
                reducer.paused = paused or self._rests

    def _tell_weights(self) -> None:
        for index, pair in enumerate(self._pairs):
            names = [name if index == 0 else f"{name} (model {index + 1})" for name in pair.names]
            self._member.tell_weights(index, names, pair.parameters)


def _backend(launch: Launch, device: torch.device) -> str:
    asked = launch.spec.all_reduce.backend if launch.spec.all_reduce else "Auto"
    chosen = asked if asked != "Auto" else "NCCL" if device.type == "cuda" and not launch.shares_gpu else "Gloo"
    return chosen.lower()


def _demand_reducible(model: torch.nn.Module, parameters: Sequence[torch.Tensor], backend: str) -> None:
    """Raise UsageError for what NCCL does not reduce: sparse gradients, and those of another device than its own."""
    if backend != "nccl":
        return
    wrong = None
    if with_sparse_gradients(model):
        wrong = "gradients of an Embedding with sparse=True: leave that out"
    elif len(devices := {str(parameter.device) for parameter in parameters}) > 1:
        wrong = f"parameters on {', '.join(sorted(devices))}: let each process train on one GPU"
    if wrong is not None:
        raise UsageError(f"NCCL does not reduce {wrong}, or set allReduce.backend to Gloo")
