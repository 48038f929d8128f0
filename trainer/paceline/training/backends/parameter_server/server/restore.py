"""Restore a shard from a checkpoint, taking its slices from the parts of any number of writers."""

from collections.abc import Mapping

import torch

from paceline.training.backends.parameter_server.server import table_checkpoints
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.checkpoint import frozen_files, weights
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.saved_tensors import SliceLoader
from paceline.training.model.tensor_bytes import Data, memory

FROM_CHECKPOINT = -1  # The sender of restored untrained tensors. It is no worker's rank, so all workers get them.


def fill(
    executor: Executor, restored: Restored, group: int, sent: Mapping[int, Data], progress: ProgressReporter
) -> None:
    """Restore a shard from a checkpoint. Raises CheckpointDamaged.

    `sent` are worker 0's untrained tensors. Shard 0 does not read those that already have the checkpoint's values.
    """
    shard = executor.shard
    signature = shard.signature
    is_first = shard.ordinal == 0
    named = {signature.untrained[number].name: data for number, data in sent.items()}
    untrained = weights.untrained_tensors(signature, named) if is_first else {}
    loader = SliceLoader(restored, group, _held(shard), untrained, progress)
    if is_first:
        files = frozen_files.of_whole_model(group, signature, untrained, {})
        with executor.untrained.files.restoring(files, restored, progress) as loaded:
            loader.read_frozen(loaded)
    writers = restored.manifest.shards
    for distance in range(writers):  # With as many servers as before, its own files have everything.
        loader.read((shard.ordinal + distance) % writers)
        if loader.is_complete:
            break
    if not (is_first or loader.is_complete):  # A ring stores the optimizer's frozen parameters there.
        loader.read_frozen(())
    loader.check_complete(signature)
    shard.load_optimizer_states(loader.states)
    if executor.tables:
        table_checkpoints.restore(executor.tables, restored, group, progress)
    executor.untrained.take(FROM_CHECKPOINT, dict(enumerate(map(memory, untrained.values()))))
    progress.finish()


def _held(shard: Shard) -> dict[int, dict[int, torch.Tensor]]:
    """Return the memory of the shard's slices, by parameter and start."""
    held: dict[int, dict[int, torch.Tensor]] = {}
    for bucket, values in zip(shard.buckets, shard.parameters, strict=True):
        for cut, target in zip(bucket.slices, values.slices, strict=True):
            held.setdefault(cut.parameter, {})[cut.start] = target
    return held
