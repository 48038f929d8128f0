"""Helpers for trainer/training/model/test_merged_weights.py and the tests that build on it."""

import json
from pathlib import Path

import torch

from paceline.training.checkpoint import weights
from paceline.training.model import weight_files
from paceline.training.model.description import describe
from paceline.training.model.signature import Signature


def written(folder: Path, model: torch.nn.Module, shards: int) -> Signature:
    """Write the weight files that this many servers would leave for a model."""
    signature = describe(model, torch.optim.SGD(model.parameters(), lr=1.0))
    (folder / weight_files.signature_file()).write_text(json.dumps(signature.to_json()))
    state, parts = model.state_dict(), [dict[str, torch.Tensor]() for _ in range(shards)]
    for number, info in enumerate(signature.parameters):
        flat = state[info.name].reshape(-1)
        for shard, piece in enumerate(flat.tensor_split(shards)):
            start = sum(len(p) for p in flat.tensor_split(shards)[:shard])
            if len(piece):
                parts[shard][f"{number}:{start}"] = piece
    parts[0] |= {info.name: state[info.name] for info in signature.untrained}
    for ordinal, part in enumerate(parts):
        weights.save(part, folder / weight_files.shard_file(ordinal))
    return signature
