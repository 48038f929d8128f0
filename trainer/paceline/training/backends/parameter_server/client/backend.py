"""The backend in which each optimizer step pushes gradients to the servers and pulls the updated parameters."""

from collections.abc import Mapping
from dataclasses import dataclass

import torch

from paceline.base._torch.optimizer_hooks import ParameterStates, distribute_optimizer
from paceline.base.terminal import script_warnings
from paceline.training.backends.base import WorkerContext
from paceline.training.backends.parameter_server.client import clipping, table_checks
from paceline.training.backends.parameter_server.client.exchange import Exchange, ModelAndOptimizer
from paceline.training.backends.parameter_server.client.session import ServerSession
from paceline.training.backends.parameter_server.client.table_group import PendingLookups, TableGroup
from paceline.training.model import embeddings, optimizers
from paceline.training.model.description import refuse_modules
from paceline.training.model.embeddings import Embedding
from paceline.training.model.heap import keep_freed_memory
from paceline.training.model.row_updates import ROW_OPTIMIZERS
from paceline_core.errors import UsageError
from paceline_core.modes import either

NO_PREFETCH = (
    "paceline.prefetch() is ignored, because this strategy accepts no gradients of stale rows; remove the call, or use "
    f"{either(lambda mode: mode.knobs.allows_prefetch)} with a staleness limit above 0"
)
NO_TABLE_STATE = (
    "optimizer.state_dict() lacks the state of embedding tables, which stays on the servers; save and resume it with "
    "spec.checkpoint"
)
CHANGE_NOT_SAVED = (
    "the script changed an embedding table right after a step that a checkpoint saves, so a run that resumes from it "
    "lacks that change; change the table after taking the next batch, or between epochs"
)


class ParameterServerBackend(ServerSession[Exchange]):
    """A worker whose optimizers run on the servers, each through an instance of `exchange_class`."""

    def __init__(self, context: WorkerContext, exchange_class: type[Exchange] = Exchange) -> None:
        super().__init__(context)
        self._exchange_class = exchange_class
        self._lookups = PendingLookups(self.telemetry)
        self._unchecked_tables: list[dict[str, Embedding]] = []  # Of each model that was added since the last step.
        self._warn_once = script_warnings.WarnOnce()

    def start_step(self, exchange: Exchange, phase: str) -> None:
        """Start an optimizer step. Raises UsageError if a model has a table that no distributed optimizer trains."""
        while self._unchecked_tables:
            table_checks.check_all_trained(self._unchecked_tables.pop())
        super().start_step(exchange, phase)

    def prefetch(self, ids: Mapping[torch.nn.Module, torch.Tensor]) -> None:
        """Start pulling the rows that the next step looks up."""
        groups = [exchange.tables for exchange in self.exchanges if exchange.tables]
        tables = {id(table.weight): table for group in groups for table in group.tables}
        wanted = {tables.get(id(getattr(module, "weight", None))): own for module, own in ids.items()}
        if None in wanted:
            raise UsageError("the keys in paceline.prefetch() must be distributed embeddings with sparse=True")
        if not self.launch.spec.knobs.allows_prefetch:
            self._warn_once(NO_PREFETCH)
            return
        for group in groups:
            if own := {table: wanted[table] for table in group.tables if table in wanted}:
                group.prefetch(own)

    def optimizer_state(self, exchange: Exchange) -> ParameterStates | None:
        """Return an optimizer's state for the script, without the state of embedding tables on the servers."""
        if exchange.tables and ROW_OPTIMIZERS[exchange.group.signature.optimizer].state:
            self._warn_once(NO_TABLE_STATE)
        return exchange.fetch_optimizer_state()

    def has_loaded_weights(self) -> bool:
        """Return True if the script has given its parameters other values since the last step."""
        return any(exchange.has_changed_parameters() for exchange in self.exchanges)

    def send_snapshot(self, checkpoint: int, state: bytes | str) -> None:
        """Send the snapshot for a checkpoint, which holds no rows of tables."""
        if checkpoint and any(exchange.tables.changes() for exchange in self.exchanges if exchange.tables):
            self._warn_once(CHANGE_NOT_SAVED)
        super().send_snapshot(checkpoint, state)

    def has_unsent_weights(self, group: int) -> bool:
        """Return True if the script has changed this group's parameters since its last step."""
        return self.exchanges[group].has_changed_parameters()

    def publish_snapshot(self, step: int, state: bytes) -> None:
        """Send a snapshot from which a replacement replays the steps of all optimizers."""
        self._publish(step, len(self.exchanges), state)

    def _server_optimizer(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        optimizers.check(optimizer, self.launch.spec.server.optimizers)
        refuse_modules(model, self.launch.world_size)
        return optimizer

    def _table_weights(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
        tables = table_checks.find_tables(model, optimizer, self.launch.spec)
        self._unchecked_tables.append(tables)
        return {module.weight for module in tables.values()}

    def _connect(self, group: ModelAndOptimizer, others: set[torch.Tensor], total_steps: int | None) -> Exchange:
        del total_steps
        if self._phase_hooks.device.type == "cpu":
            keep_freed_memory()
        self._listen_for_calls()
        if group.number == 1:
            self.exchanges[0].prepare_for_second_optimizer()
        tables = None
        if group.signature.tables:
            tables = TableGroup(
                group.signature,
                embeddings.sparse_embeddings(group.model),
                self._phase_hooks.device,
                self.launch.spec.server.replicas,
                self._lookups,
                self.telemetry,
                self._phase_hooks.gradient_ready,
            )
            for table in tables.tables:
                group.optimizer.state.pop(table.weight, None)  # Adagrad has created one.
        spec = self.launch.spec
        has_tables = tables is not None or any(exchange.tables for exchange in self.exchanges)
        could_reduce = not (spec.reduces_in_pod or has_tables or spec.conflict_with_reduce_in_pod())
        self.telemetry.machine.set_up(pod_senders=spec.workers.processes if could_reduce else 1)
        return self._exchange_class(
            self.launch,
            group,
            self.telemetry,
            self._phase_hooks,
            others,
            called=lambda: self._called[group.number],
            tables=tables,
        )

    def _hook_steps(self, exchange: Exchange) -> None:
        distribute_optimizer(exchange.optimizer, _RemoteOptimizer(self, exchange))
        clipping.redirect(exchange)


@dataclass(frozen=True)
class _RemoteOptimizer:
    backend: ParameterServerBackend
    exchange: Exchange

    def step(self) -> None:
        self.backend.start_step(self.exchange, "encode")
        self.backend.finish_step(self.exchange)

    def fetch_optimizer_state(self) -> ParameterStates | None:
        return self.backend.optimizer_state(self.exchange)
