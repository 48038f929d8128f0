"""A worker's session with the parameter servers: an exchange for each of its optimizers, and one report for all."""

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from paceline._torch.optimizer_patch import distribute_optimizer
from paceline.backends.local_steps.exchange import LocalExchange, follow_steps, merging_optimizer
from paceline.backends.local_steps.learner import Learner, LearnerGradients
from paceline.backends.parameter_server.client.exchange import Exchange, ModelAndOptimizer
from paceline.control.server_line import ServerLine
from paceline.model import optimizers
from paceline.model.description import describe, refuse_modules, trained_parameters, warn_of_frozen
from paceline.recovery.dry_run import Rehearsed, rehearsal
from paceline.recovery.resume import OwnState
from paceline.telemetry.worker.phase_hooks import Observer
from paceline.telemetry.worker.reporter import Reporter
from paceline.telemetry.worker.step_metrics import LastStep, StepMetrics
from paceline.telemetry.worker.step_record import StepRecords
from paceline.telemetry.worker.telemetry import Measuring
from paceline_core.errors import PeerLost, UsageError
from paceline_core.launch import Launch
from paceline_core.modes import WITHOUT_SERVERS

ONE_PROCESS = "with local steps set workers.processesPerReplica to 1, so that each is a worker of its own"
log = logging.getLogger("paceline")


class Session:
    """One worker's part of a training with parameter servers; `number` counts the steps of all its optimizers."""

    def __init__(
        self,
        launch: Launch,
        measuring: Measuring,
        own_state: OwnState | None = None,
        samples: Callable[[], int] = lambda: 0,
    ) -> None:
        self.launch, self.measuring, self.own_state = launch, measuring, own_state
        self._samples = samples  # in the batch that this worker was given last
        self._local = launch.spec.knobs.local is not None
        self._called = defaultdict[int, int](lambda: -1)  # by pair: the newest version for which the servers called
        self._calls: ServerLine | None = None
        self._learner: Learner | None = None  # this process is one of
        self._numbers: list[int] = []  # steps that each optimizer had made in the run that this one goes on from
        self._takes_place = False  # of another process, for which the others wait
        self._repeated_of = 0  # the batch with which it made a step that was made before: the first is 1
        self.number = 0
        self.last: LastStep | None = None
        self.accepted = 0  # steps that were
        self.exchanges: list[Exchange | LocalExchange] = []
        self._reporter: Reporter | None = None
        self._observer: Observer | None = None

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None = None) -> None:
        """Join with a model and its optimizer. Raises UsageError, ModelMismatch, PeerLost."""
        if self._local and self.exchanges:
            raise UsageError(
                f"in {self.launch.spec.mode} a script trains with one optimizer: give it all parameters, in groups, or "
                "choose another strategy"
            )
        self._refuse_twice(model, optimizer)
        if self.own_state is not None:
            self.own_state.demand_known(len(self.exchanges))
        if not self._local:
            optimizers.check(optimizer, self.launch.spec.server.optimizers)
        refuse_modules(model, self.launch.world_size, sends_gradients=not self._local)
        warn_of_frozen(trained_parameters(optimizer))
        models = list(dict.fromkeys([*(e.pair.model for e in self.exchanges), model]))
        again = any(e.pair.model is model for e in self.exchanges)
        signature = describe(model, self._on_servers(model, optimizer), models.index(model), again)
        observer = self._observe(model, optimizer, again)
        pair = ModelAndOptimizer(len(self.exchanges), model, optimizer, signature)
        trained = {parameter for other in self.exchanges for parameter in other.parameters}
        exchange = self._exchange(pair, observer, trained, total_steps)
        if self._reporter is None:
            self._reporter = self._begin(exchange, observer, total_steps)
            self._numbers = self._go_on()
        for other in self.exchanges:
            other.untrained.leave_out(set(exchange.parameters))
        self.exchanges.append(exchange)
        self._goes_on(exchange)
        if self.own_state is not None:
            self.own_state.settle()
        measured = MeasuredExchange(self, exchange, observer)
        if self._local:
            follow_steps(optimizer, lambda: measured.begins("apply"), measured.ends)
        else:
            distribute_optimizer(optimizer, measured)
        self.measuring.clock.end_step()

    @property
    def reporter(self) -> Reporter:
        """Tells shard 0 of the steps."""
        assert self._reporter is not None, "made with the first exchange"
        return self._reporter

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients: nothing is sent before the step."""
        for exchange in self.exchanges:
            exchange.gradients.paused = True
        try:
            yield
        finally:
            for exchange in self.exchanges:
                exchange.gradients.paused = False

    @contextmanager
    def rehearsal(self) -> Iterator[Rehearsed]:
        """Within it no gradient is sent, and no step is made."""
        assert self._observer is not None, "made with the first exchange"
        before = [exchange.gradients.repeats for exchange in self.exchanges]
        for exchange in self.exchanges:
            exchange.gradients.repeats = True
        models, own = [it.pair.model for it in self.exchanges], [it.pair.optimizer for it in self.exchanges]
        try:
            with rehearsal(models, own, self._observer) as done:
                yield done
        finally:
            for exchange, repeats in zip(self.exchanges, before, strict=True):
                exchange.gradients.repeats = repeats

    @property
    def keeps_exchanges(self) -> bool:
        """Whether one in this worker's place is to go on after its last exchange."""
        return self._local and self.launch.replaced and self.launch.spec.keeps_places

    @property
    def is_over(self) -> bool:
        """Whether the training has made all its updates, so that this worker need not go on."""
        return bool(self.exchanges) and all(exchange.is_over for exchange in self.exchanges)

    def tell_rest(self) -> None:
        """The script has failed: tell what is known of its last steps."""
        self.reporter.tell_rest()

    def leave(self) -> None:
        """Tell that this worker is done."""
        if self.own_state is not None and self.launch.spec.checkpoint is not None:
            self.own_state.leave()
        for exchange in self.exchanges:
            exchange.leave()
        if self._calls is not None:
            self._calls.close()
        self.reporter.leave()

    def _on_servers(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """The optimizer that the servers are to have."""
        local = self.launch.spec.knobs.local
        return optimizer if local is None else merging_optimizer(local, model, optimizer)

    def _exchange(
        self,
        pair: ModelAndOptimizer,
        observer: Observer,
        others: Collection[torch.Tensor],
        total_steps: int | None,
    ) -> Exchange | LocalExchange:
        if self.launch.spec.knobs.learner > 1:
            if isinstance(pair.optimizer, torch.optim.LBFGS):
                raise UsageError(f"LBFGS goes by each process's own loss: {ONE_PROCESS}")
            self._learner = Learner(self.launch, pair.model, trained_parameters(pair.optimizer))
        hears = self._learner is None or self._learner.is_voice
        if self._calls is None and self.launch.spec.knobs.calls_workers and hears:
            self._calls = ServerLine(self.launch, "calls", self._hear_call)

        def called() -> int:
            return self._called[pair.number]

        if not self._local:
            return Exchange(self.launch, pair, self.measuring, observer, others, called=called)
        return LocalExchange(
            self.launch, pair, self.measuring, observer, others, total_steps, called, self._samples, self._learner
        )  # fmt: skip

    def _hear_call(self, said: Mapping[str, Any]) -> None:
        self._called[int(said["pair"])] = int(said["version"])

    def _go_on(self) -> list[int]:
        """Begin with what this worker put into the checkpoint that the training goes on from, if there is one."""
        if self.own_state is None:
            return []
        asks = self.launch.resume is not None or self.launch.incarnation > 0
        held, self._takes_place = self.reporter.fetch_state() if asks else (b"", False)
        if self._learner is not None and asks:  # each has told its place: they go on from the same
            held, self._takes_place = self._learner.tell(held), bool(self._learner.decide(lambda: self._takes_place))
        if self.launch.replaced and self.launch.spec.keeps_places:
            self.own_state.keep(self._keep_place, self.launch.world_size)
        self.own_state.is_exact, self.own_state.learner = self._is_exact, self.launch.spec.knobs.learner
        self.own_state.untrained = lambda: [it for exchange in self.exchanges for it in exchange.untrained.current()]
        self.own_state.when_restored(self._take_anew)
        self.own_state.last_gradient = lambda: self._observer.last_ready if self._observer is not None else None
        self.own_state.last_forward = lambda: self._observer.last_forward if self._observer is not None else None
        numbers = self.own_state.begin(self.exchanges, self.reporter.send_state, held)
        self.number = self.own_state.went_on or sum(numbers)
        if self.number:
            self.reporter.went_on(self.number)
        return numbers

    def repeated(self) -> None:
        """A step is made again, without its update. Raises PeerLost for one that the script makes before its data."""
        if self._is_exact and self.own_state is not None and self.own_state.waits_for_data:
            raise PeerLost(
                f"worker-{self.launch.ordinal} was lost, and another cannot take its place alone: the script makes a "
                "step before it asks paceline.shard() for a batch"
            )
        self._repeated_of = self.own_state.asked if self.own_state is not None else 0

    def demand_its_place(self) -> None:
        """A step is made that was not made before. Raises PeerLost in the middle of the steps of one batch.

        What the script computed before them, for this one too, it computed with other weights than the others did.
        """
        asked = self.own_state.asked if self.own_state is not None else 0
        if self._is_exact and self._repeated_of and self._repeated_of == asked:
            raise PeerLost(
                f"worker-{self.launch.ordinal} was lost between steps that its script makes with one batch: another "
                "cannot take its place alone"
            )

    @property
    def _is_exact(self) -> bool:
        """Whether the weights are to be those of a training in which nobody was lost."""
        return self.launch.spec.knobs.waits_for_all

    def _keep_place(self, step: int, optimizers: int, state: bytes) -> None:
        """Tell where this worker is, as long as another could go on there.

        Averages of weights would be others, taken from what servers have in the repeated steps: where the weights are
        to be exact, no place is kept then.
        """
        if self.own_state is not None and self.own_state.reached and any(e.repeats for e in self.exchanges):
            return  # servers that went on from a checkpoint do not know up to which step it repeats
        if any(exchange.is_between for exchange in self.exchanges):
            return  # another would not have what changed since
        trained = [it for exchange in self.exchanges for it in (exchange.pair.model, exchange.pair.optimizer)]
        differs = self._is_exact and self.own_state is not None and self.own_state.unrepeatable(trained)
        repeats = 0 if self._local else optimizers  # what another makes again, as the servers have it already
        self.reporter.keep_place(step, repeats, b"" if differs else state)

    def _goes_on(self, exchange: Exchange | LocalExchange) -> None:
        number, pair = sum(self._numbers[exchange.pair.number : exchange.pair.number + 1]), exchange.pair.number
        exchange.number = number
        if isinstance(exchange, LocalExchange) and self.own_state is not None:
            exchange.steps, self.own_state.steps = self.own_state.went_on, lambda: exchange.steps
        reached = self.own_state.reached[pair : pair + 1] if self.own_state is not None else []
        self._takes_place = self._takes_place or bool(reached)
        if self._takes_place:
            is_early = not self._is_exact and self.own_state is not None and self.own_state.waits_for_data
            exchange.takes_place(number, sum(reached), is_early)
            self.reporter.repeats = self.reporter.repeats or exchange.repeats > 0
            log.warning(
                "worker-%d goes on where it was lost: after step %d, with %d to repeat",
                self.launch.ordinal, number, exchange.repeats,
            )  # fmt: skip

    def _take_anew(self) -> None:
        """The script is where it was. What it set on its way there is not for all, once a step was made."""
        for exchange in self.exchanges:
            if exchange.number:
                exchange.take_anew()

    def _observe(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, again: bool) -> Observer:
        clock, injected_delay = self.measuring.clock, self.measuring.injected_delay
        if self._observer is None:
            expects = self._expect if self.launch.spec.knobs.learner > 1 else None
            self._observer = Observer(model, trained_parameters(optimizer), clock, injected_delay, expects)
        elif not again:
            self._observer.watch(model)
        return self._observer

    def _expect(self) -> None:
        """A backward pass has begun in which a learner's gradients are to be averaged."""
        for exchange in self.exchanges:
            if isinstance(exchange.gradients, LearnerGradients):
                exchange.gradients.expect()

    def _begin(self, exchange: Exchange | LocalExchange, observer: Observer, total_steps: int | None) -> Reporter:
        launch, measuring, first = self.launch, self.measuring, exchange.parameters[0]
        measuring.describe(first.device, "paceline", launch.node)
        nbytes = sum(p.numel() * p.element_size() for p in exchange.parameters)
        step_metrics = StepMetrics(measuring.metrics, observer.device, nbytes)
        return Reporter(launch, exchange.pair.signature, total_steps, step_metrics, measuring.clocks_compared)

    def _refuse_twice(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        trained = trained_parameters(optimizer)
        mine = set(trained)
        if len(mine) < len(trained):
            twice = next(parameter for number, parameter in enumerate(trained) if parameter in set(trained[:number]))
            raise UsageError(
                f"{names.get(twice, 'a parameter')} is given to the optimizer twice, which would update it twice"
            )
        for exchange in self.exchanges:
            if exchange.pair.optimizer is optimizer:
                raise UsageError("paceline.distribute() was called before with this optimizer: once is enough")
            for parameter in exchange.parameters:
                if parameter in mine:
                    raise UsageError(
                        f"{names.get(parameter, 'a parameter')} is trained by two optimizers: on a parameter server it "
                        f"has one; give it to one of them, or use topology {WITHOUT_SERVERS}"
                    )


class MeasuredExchange:
    """The exchange behind the methods of one distributed optimizer, with each of its steps measured."""

    def __init__(self, session: Session, exchange: Exchange | LocalExchange, observer: Observer) -> None:
        self._session, self._exchange, self._observer = session, exchange, observer
        self._ready = 0.0  # when the last gradient of this step was
        self._steps = StepRecords(session.measuring, session.reporter, observer)

    def step(self) -> None:
        """Push this step's gradients, and return when the model holds the parameters for the next forward pass."""
        self.begins("encode")
        self.ends()

    def begins(self, phase: str) -> None:
        """The script asks for a step; it begins with this phase."""
        if isinstance(self._exchange, LocalExchange):
            self._exchange.begins()
        if self._exchange.leaves_out:
            return
        session, self._ready = self._session, self._observer.last_ready or time.perf_counter()
        session.reporter.repeats = False
        session.demand_its_place()
        if session.own_state is not None:
            session.own_state.step_begins(self._exchange.pair.number)
        self._observer.backward_ended()
        session.measuring.clock.enter(phase)
        self._steps.sample_norm(self._exchange.parameters, self._exchange.optimizer)

    def ends(self) -> None:
        """Exchange, if it is time to."""
        if self._exchange.leaves_out:
            self._repeat()
            return
        session = self._session
        session.last = self._exchange.step()
        session.accepted += session.last.accepted
        session.number += 1
        if session.own_state is not None:
            asked, last = self._exchange.save_asked, self._exchange.save_last
            session.own_state.step_ended(self._exchange.pair.number, asked, last)
            if session.keeps_exchanges and not self._exchange.is_between:
                session.own_state.keep_soon()
        self._steps.finish(session.number, session.last, time.perf_counter() - self._ready, self._traffic())

    def _repeat(self) -> None:
        """A step that was made, and told, before."""
        session, number, made = self._session, self._exchange.pair.number, self._exchange.number
        session.repeated()
        if session.own_state is not None:
            session.own_state.step_begins(number)
        session.last = self._exchange.step()
        session.number += self._exchange.number - made
        if session.own_state is not None:
            session.own_state.step_ended(number, 0)
        session.measuring.clock.end_step()
        self._observer.device.end_step()
        self._observer.step_ended()

    def fetch_optimizer_state(self) -> dict[torch.Tensor, dict[str, Any]] | None:
        """The servers' state of each parameter; None while the optimizer itself holds one that was loaded."""
        return self._exchange.fetch_optimizer_state()

    def _traffic(self) -> tuple[int, int]:
        of_each = [exchange.traffic for exchange in self._session.exchanges]
        return sum(sent for sent, _ in of_each), sum(received for _, received in of_each)
