"""Checksums of the weights, by which the coordinator verifies that all workers hold the same model."""

from collections.abc import Sequence

import torch

from paceline._torch.sharding import local

STEPS = 500  # Between checksums. One costs about a tenth of a step.
STEPS_AFTER_REBUILD = 20  # A replacement has lost the script's variables, and may change its weights differently.
FIRST = (1, 10, 100)  # Early checks, because most divergence starts at the beginning.


def due(step: int, last: int | None, was_rebuilt: bool = False) -> bool:
    """Return True if the weights are compared after this step. `last` is the final step, if it is known."""
    return step % (STEPS_AFTER_REBUILD if was_rebuilt else STEPS) == 0 or step in FIRST or step == last


def checksums(parameters: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one int64 checksum per parameter, or per local shard, without waiting for a GPU."""
    device = parameters[0].device
    return torch.stack([_bits(local(p)).to(device) for p in parameters])


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    """Sum the tensor's bytes as int64, modulo 2^64, which is seven times as fast as with narrower integers."""
    flat = tensor.contiguous().view(-1).view(torch.uint8)
    whole = len(flat) // 8 * 8
    if flat.storage_offset() % 8:
        flat = flat.clone()
    return flat[:whole].view(torch.int64).sum() + flat[whole:].sum()
