"""Restore a shard from a checkpoint, taking its slices from the parts of any number of writers."""

from typing import Any

import torch

from paceline.backends.parameter_server import optimizer_state
from paceline.backends.parameter_server.server.executor import Executor
from paceline.backends.parameter_server.server.shard import Shard
from paceline.checkpoint import saved_tensors
from paceline.checkpoint.restore import Restored

FROM_CHECKPOINT = -1  # The sender of restored untrained tensors. It is no worker's rank, so all workers get them.


def fill(executor: Executor, restored: Restored, group: int) -> None:
    """Restore a shard. Raises ModelMismatch for a different model, and CheckpointDamaged for missing parts."""
    shard = executor.shard
    restored.check_model(group, shard.signature)
    _fill_parameters(shard, restored, group)
    shard.load_optimizer_states(_optimizer_states(shard, restored, group))
    executor.version = restored.version(group)
    if shard.ordinal == 0:
        executor.untrained.take(FROM_CHECKPOINT, saved_tensors.untrained(restored, group, shard.signature))


def _held(shard: Shard) -> set[int]:
    return {cut.parameter for bucket in shard.buckets for cut in bucket.slices}


def _fill_parameters(shard: Shard, restored: Restored, group: int) -> None:
    whole = saved_tensors.parameters(restored, group, shard.signature, _held(shard))
    for bucket, memory in zip(shard.buckets, shard.parameters, strict=True):
        for cut, target in zip(bucket.slices, memory.slices, strict=True):
            target.copy_(whole[cut.parameter][cut.start : cut.stop])


def _optimizer_states(shard: Shard, restored: Restored, group: int) -> dict[tuple[int, int], dict[str, Any]]:
    """Return the optimizer state of each slice that this shard holds."""
    flat = {
        number: torch.empty(shard.signature.parameters[number].numel, dtype=torch.uint8, device="cpu")
        for number in _held(shard)
    }
    states = saved_tensors.optimizer_states(restored, group, flat)
    return {
        (cut.parameter, cut.start): _copied(optimizer_state.cut(flat[cut.parameter], states[cut.parameter], cut))
        for bucket in shard.buckets
        for cut in bucket.slices
        if cut.parameter in states
    }


def _copied(state: dict[str, Any]) -> dict[str, Any]:
    """Clone the state's tensors, because each slice needs its own step count."""
    return {key: value.clone() if isinstance(value, torch.Tensor) else value for key, value in state.items()}
