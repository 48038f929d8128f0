"""The backend in which the script's own optimizer makes the steps, and the servers merge the changes of each round."""

from functools import partial
from typing import Any

import torch

from paceline.base._torch.optimizer_hooks import on_step
from paceline.base.parameters import trained_parameters
from paceline.base.terminal import script_warnings
from paceline.training.backends.parameter_server.client.exchange import ModelAndOptimizer
from paceline.training.backends.parameter_server.client.session import ServerSession
from paceline.training.backends.parameter_server.local_steps.exchange import LocalExchange, merging_optimizer
from paceline.training.backends.parameter_server.local_steps.learner_rounds import LearnerGradients
from paceline.training.backends.parameter_server.local_steps.rounds import WorkerRounds
from paceline.training.backends.parameter_server.pod.learner import Learner
from paceline.training.model.description import refuse_modules
from paceline_core.errors import UsageError

UNMERGED = (
    "the script ended with %d unmerged steps, so a model that it saved or evaluated after its loop was this worker's "
    "own, not the merged one; pass total_steps to paceline.distribute(), or loop with paceline.epochs()"
)


class LocalStepsBackend(ServerSession[LocalExchange]):
    """A worker that trains alone between rounds, or together with the other processes of its pod."""

    _learner: Learner | None = None

    def add(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, total_steps: int | None = None) -> None:
        """Join with the only model and optimizer."""
        if self.exchanges:
            raise UsageError(
                f"{self.launch.spec.mode} supports only one optimizer; give it all parameters, in groups, or choose "
                "another strategy"
            )
        super().add(model, optimizer, total_steps)

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Send a snapshot only at the end of a round, because the servers do not have the steps within one."""
        if not self.exchanges[0].is_between:
            self._publish(step, 0, state)

    def leave(self) -> None:
        """Leave the training. Warn if the script never received the merged model that includes its last steps."""
        steps = self.exchanges[0].unmerged_steps
        if steps and self.launch.ordinal == 0 and self.launch.world_size > self.learner_size:
            script_warnings.warn(UNMERGED, steps)
        super().leave()
        if self._learner is not None:
            self._learner.close()

    def _server_optimizer(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        refuse_modules(model, self.launch.world_size)
        if self.learner_size > 1 and isinstance(optimizer, torch.optim.LBFGS):
            raise UsageError(
                "LBFGS depends on each process's own loss; with local steps, set workers.processesPerReplica to 1"
            )
        assert self.launch.spec.knobs.local is not None
        return merging_optimizer(self.launch.spec.knobs.local, model, optimizer)

    def _connect(self, group: ModelAndOptimizer, others: set[torch.Tensor], total_steps: int | None) -> LocalExchange:
        if self.learner_size > 1:
            self._learner = Learner(self.launch, group.model, trained_parameters(group.optimizer))
        is_leader = self._learner is None or self._learner.is_leader
        if is_leader:
            self._listen_for_calls()
        exchange = LocalExchange(
            self.launch,
            group,
            self.telemetry,
            self._phase_hooks,
            others,
            total_steps,
            called=lambda: self._called[group.number],
            samples=lambda: self.script.loop.batch_size,
            learner=self._learner,
        )
        self.rounds = WorkerRounds(exchange, self.script, self.launch.ordinal, is_leader)
        return exchange

    def _hook_steps(self, exchange: LocalExchange) -> None:
        on_step(exchange.optimizer, partial(self._before_step, exchange), partial(self._after_step, exchange))

    def _before_step(self, exchange: LocalExchange, *_: Any) -> None:
        self._phase_hooks.check_not_captured()
        exchange.before_step()
        self.start_step(exchange, "apply")

    def _after_step(self, exchange: LocalExchange, *_: Any) -> None:
        counts = not exchange.skips_step
        self.finish_step(exchange)
        if counts and not exchange.is_between:
            self.resume.request_snapshot()

    def _backward_started(self) -> None:
        for exchange in self.exchanges:
            if isinstance(exchange.gradients, LearnerGradients):
                exchange.gradients.expect()

    def _fetch_snapshot(self) -> tuple[bytes, bool]:
        state, is_replacement = super()._fetch_snapshot()
        if self._learner is None:
            return state, is_replacement
        # All processes of a learner resume from the snapshot of its first one.
        return self._learner.broadcast_bytes(state), bool(self._learner.decide(lambda: is_replacement))

    def _resume_exchange(self, exchange: LocalExchange) -> None:
        exchange.resume_at(self.resume.snapshot.local_steps if self.resume.snapshot else 0)
        super()._resume_exchange(exchange)
