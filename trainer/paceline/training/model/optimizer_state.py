"""Serialize the optimizer state that the servers hold, so that a script can save and restore it.

The format is a safetensors file. State that has the parameter's shape is sliced like the parameter and named
`parameter:start:key`. Per-parameter values, such as the step count, are repeated with each slice. Values that are not
tensors are stored together in one JSON entry. Nothing is ever unpickled.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from safetensors.torch import load, save

from paceline.base._torch.tensors import plain
from paceline_core.errors import ProtocolError
from paceline_core.updates.buckets import Bucket, Slice

NUMBERS = "numbers"  # The name of the JSON entry.
# torch.optim keeps these per parameter, not per element, so they are not sliced even for a scalar parameter.
ONCE = {"step", "mu_product", "eta", "mu"}
ON_CPU = ("step", "mu_product")  # torch.optim keeps these on the CPU, unless the optimizer is capturable or fused.
ELEMENT_BYTES = 64  # Maximum state per parameter element.
HEADER_BYTES = 1 << 20  # Maximum size of everything else.
OF_GROUP = "group:"  # Prefix for counters, such as steps, that an optimizer keeps in its parameter groups.
State = Mapping[str, Any]  # The state of one parameter or one slice.


def limit(buckets: Iterable[Bucket]) -> int:
    """Return the maximum size of a shard's serialized state, in bytes."""
    return HEADER_BYTES + ELEMENT_BYTES * sum(piece.stop - piece.start for b in buckets for piece in b.slices)


def pack(states: Iterable[tuple[Slice, State]]) -> bytes:
    """Serialize the states of slices. Raises TypeError for a value that is neither a tensor nor JSON."""
    return save({name: tensor.detach().cpu().contiguous().clone() for name, tensor in tensors(states).items()})


def tensors(states: Iterable[tuple[Slice, State]]) -> dict[str, torch.Tensor]:
    """Return the file's entries without copying. Raises TypeError for a value that is neither a tensor nor JSON."""
    entries: dict[str, torch.Tensor] = {}
    numbers: dict[str, Any] = {}
    for piece, state in states:
        for key, value in state.items():
            name = f"{piece.parameter}:{piece.start}:{key}"
            if isinstance(value, torch.Tensor):
                entries[name] = plain(value)
            else:
                numbers[name] = value
    try:
        encoded = bytearray(json.dumps(numbers).encode())
    except TypeError as error:
        raise TypeError(
            f"the optimizer's state holds a value that is neither a tensor nor a number: {error}; keep only tensors "
            "and numbers in optimizer.state"
        ) from error
    return entries | {NUMBERS: torch.frombuffer(encoded, dtype=torch.uint8)}


def unpack(data: bytes) -> dict[tuple[int, int], dict[str, Any]]:
    """Deserialize the state of each slice, keyed by (parameter, start). Raises ProtocolError."""
    try:
        return of_slices(load(data))
    except Exception as error:  # safetensors raises different exceptions for different kinds of corruption.
        raise ProtocolError("bad_payload", f"malformed optimizer state: {error}") from error


def of_slices(tensors: dict[str, torch.Tensor]) -> dict[tuple[int, int], dict[str, Any]]:
    """Group all or some of a file's entries by (parameter, start).

    The entries must include NUMBERS, which is removed from `tensors`. Malformed entries can raise any exception.
    """
    states: dict[tuple[int, int], dict[str, Any]] = {}
    numbers = json.loads(bytes(tensors.pop(NUMBERS).tolist()))
    for name, value in (*tensors.items(), *numbers.items()):
        parameter, start, key = name.split(":", 2)
        states.setdefault((int(parameter), int(start)), {})[key] = value
    return states


def split(state: State) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split a state into the parameter's own values and the counters of its parameter group."""
    own = {key: value for key, value in state.items() if not key.startswith(OF_GROUP)}
    return own, {key.removeprefix(OF_GROUP): state[key] for key in state.keys() - own.keys()}


def on_device(state: State, device: torch.device) -> dict[str, Any]:
    """Move a state to where a server's optimizer keeps it for a parameter on this device."""
    return {
        key: value.to(device) if isinstance(value, torch.Tensor) and key not in ON_CPU else value
        for key, value in state.items()
    }


def is_kept_on_cpu(key: str, settings: Mapping[str, Any]) -> bool:
    """Return True if an optimizer with these settings keeps this value on the CPU, wherever its parameter is."""
    return key in ON_CPU and not (settings.get("capturable") or settings.get("fused"))


def cut(parameter: torch.Tensor, state: State, piece: Slice) -> dict[str, Any]:
    """Return the state of one slice of a parameter."""

    def part(key: str, value: Any) -> Any:
        same_shape = isinstance(value, torch.Tensor) and value.shape == parameter.shape
        per_element = same_shape and not (value.dim() == 0 and key in ONCE)
        return plain(value.detach()).reshape(-1)[piece.start : piece.stop] if per_element else value

    return {key: part(key, value) for key, value in state.items()}


def joined(like: torch.Tensor, slices: Sequence[tuple[int, State]], device: torch.device) -> dict[str, Any]:
    """Join (start, state) slices into one parameter's state. Per-element tensors get its shape, on `device`."""
    ordered = [state for _, state in sorted(slices, key=lambda item: item[0])]
    return {key: _whole(like, [state[key] for state in ordered], device) for key in (ordered[0] if ordered else {})}


def _whole(parameter: torch.Tensor, parts: list[Any], device: torch.device) -> Any:
    first = parts[0]
    if not isinstance(first, torch.Tensor):
        return first
    if first.dim() != 1 or sum(p.numel() for p in parts) != parameter.numel():
        return first.clone()  # This is a scalar such as the step count, which torch keeps on the CPU.
    return torch.cat(parts).view(parameter.shape).to(device)
