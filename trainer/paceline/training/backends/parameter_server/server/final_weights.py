"""Check and write a shard's final weights."""

from pathlib import Path

import torch

from paceline.base import json_text
from paceline.training.backends.parameter_server.server.executor import Executor
from paceline.training.backends.parameter_server.server.shard import Shard
from paceline.training.checkpoint import weights
from paceline.training.model import safetensors_files, weight_files
from paceline_core.lifecycle.launch import ProcessSettings


def not_finite(executor: Executor) -> str | None:
    """Return the name of this shard's first non-finite tensor, or None."""
    shard = executor.shard
    parameters = executor.shard.signature.parameters
    trained = ((parameters[int(key.partition(":")[0])].name, piece) for key, piece in shard.state().items())
    in_table = executor.tables.first_not_finite() if executor.tables else None
    return in_table or weights.first_not_finite(trained, _untrained(executor, shard).items())


def folder(executor: Executor, launch: ProcessSettings) -> Path | None:
    """Return the folder for this shard's weights, or None. All servers make the same choice, from the model's size."""
    signature = executor.shard.signature
    return weights.final_folder(launch, sum(info.nbytes for info in (*signature.trained, *signature.untrained)))


def write(executor: Executor, group: int, folder: Path) -> None:
    """Write this shard's weights. Shard 0 adds the untrained tensors and the model signature. Raises OSError.

    Shard 0 writes nothing if the training ended before all workers joined. Without its signature, no weights are
    merged.
    """
    shard = executor.shard
    if shard.ordinal == 0 and not executor.untrained.are_initialized:
        return
    if shard.ordinal == 0:
        (folder / weight_files.signature_file(group)).write_text(json_text.dumps(shard.signature.to_json()))
    if executor.tables:
        path = folder / weight_files.tables_file(shard.ordinal, group)
        safetensors_files.write(path, executor.tables.content(with_state=False))
    weights.save(shard.state() | _untrained(executor, shard), folder / weight_files.shard_file(shard.ordinal, group))


def _untrained(executor: Executor, shard: Shard) -> dict[str, torch.Tensor]:
    if shard.ordinal != 0 or not executor.untrained.are_initialized:
        return {}
    return weights.untrained_tensors(shard.signature, executor.untrained.all())
