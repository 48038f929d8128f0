"""Restore a shard from a checkpoint, taking its slices from the parts of any number of writers."""

from typing import Any

import torch

from paceline.backends.parameter_server.server import table_checkpoints
from paceline.backends.parameter_server.server.executor import Executor
from paceline.backends.parameter_server.server.shard import Shard
from paceline.checkpoint import saved_tensors
from paceline.checkpoint.restore import Restored
from paceline.model import optimizer_state
from paceline_core.buckets import Slice

FROM_CHECKPOINT = -1  # The sender of restored untrained tensors. It is no worker's rank, so all workers get them.


def fill(executor: Executor, restored: Restored, group: int) -> None:
    """Restore a shard. Raises ModelMismatch for a different model, and CheckpointDamaged for missing parts."""
    shard = executor.shard
    restored.check_model(group, shard.signature)
    _fill_parameters(shard, restored, group)
    shard.load_optimizer_states(_optimizer_states(shard, restored, group))
    if executor.tables:
        table_checkpoints.restore(executor.tables, restored, group)
    executor.restored(restored.version(group))
    if shard.ordinal == 0:
        executor.untrained.take(FROM_CHECKPOINT, saved_tensors.untrained(restored, group, shard.signature))


def _held(shard: Shard) -> dict[int, list[tuple[Slice, torch.Tensor]]]:
    """Return the shard's slices and their memory, by parameter."""
    held: dict[int, list[tuple[Slice, torch.Tensor]]] = {}
    for bucket, memory in zip(shard.buckets, shard.parameters, strict=True):
        for cut, target in zip(bucket.slices, memory.slices, strict=True):
            held.setdefault(cut.parameter, []).append((cut, target))
    return held


def _fill_parameters(shard: Shard, restored: Restored, group: int) -> None:
    held = _held(shard)
    for number, whole in saved_tensors.parameters(restored, group, shard.signature, held):
        for cut, target in held[number]:
            target.copy_(whole[cut.start : cut.stop])


def _optimizer_states(shard: Shard, restored: Restored, group: int) -> dict[tuple[int, int], dict[str, Any]]:
    """Return the optimizer state of each slice that this shard holds, on the shard's device."""
    held = _held(shard)
    flat = {
        number: torch.empty(shard.signature.parameters[number].numel, dtype=torch.uint8, device="meta")
        for number in held
    }
    return {
        (number, cut.start): optimizer_state.on_device(
            _copied(optimizer_state.cut(flat[number], state, cut)), shard.device
        )
        for number, state in saved_tensors.optimizer_states(restored, group, flat)
        for cut, _ in held[number]
    }


def _copied(state: dict[str, Any]) -> dict[str, Any]:
    """Clone the state's tensors, because each slice needs its own step count."""
    return {key: value.clone() if isinstance(value, torch.Tensor) else value for key, value in state.items()}
