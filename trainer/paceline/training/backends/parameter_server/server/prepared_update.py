"""Describe one shard's update completely before it is applied, so that the shard's replica can apply it too."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.backends.parameter_server.server.untrained_tensors import UntrainedTensors
from paceline.training.model.tensor_bytes import Bytes, Data


class Interrupted(Exception):
    """A server was lost, so the pending update was not applied. `Executor.settle` may apply it later."""


@dataclass(frozen=True)
class ScriptChanges:
    """The changes that the lowest worker's script made between two steps, as applied to one shard."""

    worker: int
    changed: frozenset[int] = frozenset()  # Parameter indices.
    values: Mapping[int, Bytes] = field(default_factory=dict)  # The new values, by bucket.
    state: bytes | None = None  # The optimizer state that the script has loaded.
    untrained: Mapping[int, Data] = field(default_factory=dict)

    def apply(self, shard: Shard, untrained: UntrainedTensors) -> None:
        """Apply the changes to a shard or its replica. Raises ProtocolError for an unreadable optimizer state."""
        untrained.take(self.worker, self.untrained)
        shard.install(self.changed, self.values)
        if self.state is not None:
            shard.load_optimizer_state(self.state)


@dataclass(frozen=True)
class PreparedUpdate:
    """One pending update. Its mean gradients are in the `.grad` of the shard's leaves."""

    version: int  # The version that it produces.
    settings: Sequence[Mapping[str, Any]]  # For each parameter group.
    factor: float  # Multiplies the learning rate.
    scale: float  # Multiplies the gradient.
    skipped: bool  # If True, only `changes` is applied.
    changes: ScriptChanges
    first: int = 0  # The lowest worker that pushed. Its buffer may hold the mean.

    def apply(self, shard: Shard, untrained: UntrainedTensors, updated: Callable[[int], None] = lambda _: None) -> None:
        """Apply the update to a shard or its replica, bucket by bucket."""
        self.changes.apply(shard, untrained)

        def update(batch: range) -> None:
            if not self.skipped:
                for index in batch:
                    shard.step(index, self.settings, self.factor, self.scale)

        shard.pool.run(update, updated)
