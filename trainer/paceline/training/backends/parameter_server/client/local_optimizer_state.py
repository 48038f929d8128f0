"""A worker's `optimizer.state`: a placeholder while the servers hold the state, or one that the script has loaded."""

from collections.abc import Iterable, Sequence
from typing import Any

import torch

from paceline.base._torch.optimizer_hooks import RemoteState
from paceline.training.model import optimizer_state, optimizers
from paceline_core.errors import UsageError
from paceline_core.updates.buckets import ShardPlan, Slice


class LocalOptimizerState:
    """The state of one optimizer on a worker. `parameters` are those that the servers' buckets hold."""

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Sequence[torch.Tensor]) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._placeholder = RemoteState(dict)
        if not optimizers.has_state(optimizer):
            optimizer.state = self._placeholder

    @property
    def is_loaded(self) -> bool:
        """Return True if the script has loaded a state. Raises UsageError if it has edited the placeholder."""
        state = self._optimizer.state
        if state is self._placeholder and any(state.values()):  # Reading a defaultdict adds empty entries.
            raise UsageError(
                "the script wrote into optimizer.state, which the servers hold; change the result of "
                "optimizer.state_dict() and pass it to optimizer.load_state_dict()"
            )
        return state is not self._placeholder or self._placeholder.cleared

    def loaded(self) -> dict[int, dict[str, Any]] | None:
        """Return the state that the script has loaded, by parameter index, or None."""
        if not self.is_loaded:
            return None
        state = self._optimizer.state
        return {index: state[parameter] for index, parameter in enumerate(self._parameters) if state.get(parameter)}

    def pack(self, shard: ShardPlan) -> bytes:
        """Serialize one shard's part of the loaded state."""

        def cut(piece: Slice) -> tuple[Slice, dict[str, Any]]:
            parameter = self._parameters[piece.parameter]
            return piece, optimizer_state.cut(parameter, self._optimizer.state.get(parameter, {}), piece)

        return optimizer_state.pack(cut(piece) for bucket in shard.buckets for piece in bucket.slices)

    def unpack(self, shards: Iterable[bytes]) -> dict[torch.Tensor, dict[str, Any]]:
        """Join the shards' serialized states into one for each parameter."""
        slices: dict[int, list[tuple[int, dict[str, Any]]]] = {}
        for data in shards:
            for (index, start), state in optimizer_state.unpack(data).items():
                slices.setdefault(index, []).append((start, state))
        by_parameter = {self._parameters[index]: parts for index, parts in slices.items()}
        return {each: optimizer_state.joined(each, parts, each.device) for each, parts in by_parameter.items()}

    def drop(self) -> None:
        """Replace a loaded state with the placeholder."""
        if self.is_loaded:
            self._placeholder = self._optimizer.state = RemoteState(dict)
