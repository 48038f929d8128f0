"""The backend in which each optimizer step pushes gradients to the servers and pulls the updated parameters."""

from collections.abc import Collection
from dataclasses import dataclass

import torch

from paceline._torch.optimizer_hooks import ParameterStates, distribute_optimizer
from paceline.backends.parameter_server.client.exchange import Exchange, ModelAndOptimizer
from paceline.backends.parameter_server.client.session import ServerSession
from paceline.model import optimizers
from paceline.model.description import refuse_modules
from paceline.model.gradient_heap import keep_freed_memory


class ParameterServerBackend(ServerSession[Exchange]):
    """A worker whose optimizers run on the servers."""

    def clip_on_servers(self, parameters: Collection[torch.Tensor], max_norm: float) -> bool:
        """Have the servers clip the next mean gradient, if these are exactly one optimizer's trainable parameters."""
        clipped = {parameter for parameter in parameters if parameter.requires_grad}
        for exchange in self.exchanges:
            if clipped == {parameter for parameter in exchange.parameters if parameter.requires_grad}:
                exchange.clip_next_step(max_norm)
                return True
        return False

    def has_loaded_weights(self) -> bool:
        """Return True if the script has given its parameters other values since the last step."""
        return any(exchange.has_changed_parameters() for exchange in self.exchanges)

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Send a snapshot from which a replacement replays the steps of all optimizers."""
        self._publish(step, len(self.exchanges), state)

    def _server_optimizer(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        optimizers.check(optimizer, self.launch.spec.server.optimizers)
        refuse_modules(model, self.launch.world_size)
        return optimizer

    def _connect(self, group: ModelAndOptimizer, others: set[torch.Tensor], total_steps: int | None) -> Exchange:
        del total_steps
        if self._observer.device.type == "cpu":
            keep_freed_memory()
        self._listen_for_calls()
        return Exchange(
            self.launch, group, self.telemetry, self._observer, others, called=lambda: self._called[group.number]
        )

    def _hook_steps(self, exchange: Exchange) -> None:
        distribute_optimizer(exchange.optimizer, _RemoteOptimizer(self, exchange))


@dataclass(frozen=True)
class _RemoteOptimizer:
    backend: ParameterServerBackend
    exchange: Exchange

    def step(self) -> None:
        self.backend.start_step(self.exchange, "encode")
        self.backend.finish_step(self.exchange)

    def fetch_optimizer_state(self) -> ParameterStates | None:
        return self.exchange.fetch_optimizer_state()
