"""Compare the memory that a server will need with its limits, before it allocates a shard.

The training is refused only if the memory that is certainly allocated exceeds a limit. The full estimate gets a
warning, because a parameter that never has a gradient needs no optimizer state.
"""

import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from paceline.base._torch import device as devices
from paceline.training.backends.parameter_server.server import resources, row_history
from paceline.training.model import row_updates
from paceline.training.model.signature import Signature
from paceline_core.errors import UsageError
from paceline_core.knobs import Encoding
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.spec import SERVERS_FIELD, TrainingSpec

RUNTIME_BYTES = 512 << 20  # Python and torch on the host, or the driver's context on a device.
# Tensors of a parameter's size in the optimizer's state, apart from those that options add.
STATE_TENSORS = {"SGD": 0, "Adagrad": 1, "RMSprop": 1, "ASGD": 1}
DEFAULT_STATE_TENSORS = 2
STATE_OPTIONS = ("momentum", "amsgrad", "centered")
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class Need:
    """The bytes needed in one kind of memory.

    The `sharded` bytes are divided among the servers, and the rest are not.
    """

    sharded: int
    unsharded: int
    certainly_sharded: int  # The part of `sharded` that is allocated whatever the script does.


def check(launch: ProcessSettings, signatures: Sequence[Signature], device: torch.device) -> None:
    """Warn or raise UsageError if the shards of these optimizer groups do not fit this server."""
    on_device = device.type != "cpu"
    servers = launch.spec.server.replicas
    host = host_need(launch.spec, signatures, on_device)
    limit = resources.memory_limit()
    if limit <= resources.machine_memory():
        compare(host, servers, limit, "its memory limit", is_strict=True)
    else:  # A machine may have swap space.
        compare(host, servers, resources.machine_memory(), "the machine's memory", is_strict=False)
    if on_device:
        _, capacity = devices.module(device).mem_get_info(device)
        compare(device_need(launch.spec, signatures), servers, capacity, "its GPU's memory", is_strict=True)


def compare(need: Need, servers: int, limit: float, limit_name: str, is_strict: bool) -> None:
    """Warn if a need exceeds the limit. If that is certain and the limit `is_strict`, raise UsageError instead."""
    expected = need.unsharded + need.sharded / servers
    if expected <= limit:
        return
    if need.unsharded < limit:
        enough = math.ceil(need.sharded / (limit - need.unsharded))
        advice = f"set spec.{SERVERS_FIELD}.replicas to {enough} or more, or give the servers more memory"
    else:
        advice = f"give the servers more memory, because {_gib(need.unsharded)} cannot be divided among them"
    message = f"a server needs about {_gib(expected)}, but {limit_name} is {_gib(limit)}; {advice}"
    if is_strict and need.certainly_sharded / servers > limit:
        raise UsageError(message)
    log.warning(message)


def host_need(spec: TrainingSpec, signatures: Sequence[Signature], on_device: bool) -> Need:
    """Return the need for host memory. With a device, the optimizer's state is on the host only in a checkpoint."""
    weights, state = _sizes(signatures)
    untrained = sum(info.nbytes for signature in signatures for info in signature.untrained)
    members = len(spec.knobs.members(spec.world_size))
    certain = weights * (1 + members)
    own_state = 0 if on_device else state
    sharded = certain + own_state
    if spec.knobs.local is not None and spec.knobs.quorum is not None:  # The float32 sum of the late changes.
        sharded += 4 * sum(info.numel for signature in signatures for info in signature.parameters)
    if spec.gradients.encoding is not Encoding.FLOAT32:  # A copy of the parameters that each member has.
        sharded += weights * members
    if spec.replicated:  # The replica's weights and two pending updates.
        sharded += 3 * weights + own_state
    if spec.checkpoint is not None:  # The copy that is being written.
        sharded += weights + state
    unsharded = RUNTIME_BYTES + 2 * untrained  # Untrained tensors are copied when they are saved.
    rows, row_state = _table_sizes(signatures)
    if not spec.knobs.waits_for_all:
        unsharded += row_history.MAX_BYTES * sum(bool(signature.tables) for signature in signatures)
    return Need(sharded + rows + row_state, unsharded, certain + rows)


def device_need(spec: TrainingSpec, signatures: Sequence[Signature]) -> Need:
    """Return the need for device memory: the weights, the mean gradient and the optimizer's state."""
    weights, state = _sizes(signatures)
    return Need((2 * weights + state) * (2 if spec.replicated else 1), RUNTIME_BYTES, weights)


def _sizes(signatures: Sequence[Signature]) -> tuple[int, int]:
    """Return the bytes of all parameters, and of their optimizer state."""
    weights = 0
    state = 0
    for signature in signatures:
        for info, group in zip(signature.parameters, signature.groups, strict=True):
            weights += info.nbytes
            state += info.nbytes * _state_tensors(signature.optimizer, signature.settings[group])
    return weights, state


def _table_sizes(signatures: Sequence[Signature]) -> tuple[int, int]:
    """Return the bytes of all embedding tables, and of their optimizer state. Both stay on the host, in one copy."""
    weights = 0
    state = 0
    for signature in signatures:
        for info in signature.tables:
            optimizer = row_updates.ROW_OPTIMIZERS[signature.optimizer]
            values = len(optimizer.state) * info.shape[0] * optimizer.state_width(info.shape[1])
            weights += info.nbytes
            state += values * row_updates.wide(getattr(torch, info.dtype)).itemsize
    return weights, state


def _state_tensors(optimizer: str, settings: Mapping[str, Any]) -> int:
    return STATE_TENSORS.get(optimizer, DEFAULT_STATE_TENSORS) + sum(bool(settings.get(key)) for key in STATE_OPTIONS)


def _gib(nbytes: float) -> str:
    return f"{nbytes / 2**30:.1f} GiB"
