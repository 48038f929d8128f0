"""Load whole tensors from a checkpoint, regardless of how many processes wrote parts of them.

The files are memory-mapped, and tensors are joined one at a time, so that a resume needs little extra memory.
Every function raises CheckpointDamaged for unreadable or incomplete data.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from paceline.checkpoint.restore import Restored
from paceline.model import optimizer_state
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import memory
from paceline_core.errors import CheckpointDamaged


def parameters(
    restored: Restored, pair: int, signature: Signature, wanted: Iterable[int]
) -> Iterator[tuple[int, torch.Tensor]]:
    """Yield each `wanted` parameter's index in the signature, and its values as a flat CPU tensor."""
    pieces: dict[int, list[tuple[int, torch.Tensor]]] = {number: [] for number in wanted}
    for name in restored.files(pair, "parameters"):
        for key, tensor in _taken(restored, name, pieces).items():
            index, _, start = key.partition(":")
            pieces[int(index)].append((int(start), tensor))
    for number in [*pieces]:
        yield number, _joined(pieces.pop(number), signature, number)


def untrained(restored: Restored, pair: int, signature: Signature) -> dict[int, bytes]:
    """Load the bytes of frozen parameters and buffers, keyed by their indices in `signature.untrained`."""
    name = restored.files(pair, "parameters")[0]
    with restored.local(name) as path, opened(restored, name, path) as file:
        names = set(file.keys())
        return {
            number: bytes(memory(file.get_tensor(info.name).contiguous()))
            for number, info in enumerate(signature.untrained)
            if info.name in names
        }


def optimizer_states(
    restored: Restored, pair: int, like: Mapping[int, torch.Tensor]
) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the index and optimizer state of each parameter in `like` that has one, in its shape and on the CPU."""
    slices = _optimizer_slices(restored, pair, like)
    for number in [*slices]:
        yield number, optimizer_state.joined(like[number], slices.pop(number), torch.device("cpu"))


def _optimizer_slices(
    restored: Restored, pair: int, wanted: Container[int]
) -> dict[int, list[tuple[int, optimizer_state.State]]]:
    slices: dict[int, list[tuple[int, optimizer_state.State]]] = {}
    for name in restored.files(pair, "optimizer"):
        tensors = _taken(restored, name, wanted, optimizer_state.NUMBERS)
        try:
            states = optimizer_state.of_slices(tensors)
        except Exception as error:
            raise CheckpointDamaged(f"{restored.inside(name)}: {error}") from error
        for (parameter, start), state in states.items():
            if parameter in wanted:
                slices.setdefault(parameter, []).append((start, state))
    return slices


def _joined(parts: list[tuple[int, torch.Tensor]], signature: Signature, number: int) -> torch.Tensor:
    info = signature.parameters[number]
    ordered = [part.reshape(-1) for _, part in sorted(parts, key=lambda part: part[0])]
    flat = torch.cat(ordered) if ordered else torch.empty(0, dtype=getattr(torch, info.dtype), device="cpu")
    if flat.numel() != info.numel:
        raise CheckpointDamaged(f"parts of {info.name} are missing")
    return flat


def _taken(restored: Restored, name: str, wanted: Container[int], extra: str = "") -> dict[str, torch.Tensor]:
    """Load a file's tensors that belong to the `wanted` parameters, plus the entry named `extra`.

    The whole file is read for verification only if it has a wanted tensor: with many servers, each needs few files.
    """
    with restored.local(name, partly=True) as path, opened(restored, name, path) as file:
        names = set(file.keys())
        keys = [key for key in names if _parameter(key) in wanted]
        if keys:
            restored.check_verified(name, path)
        return {key: file.get_tensor(key) for key in (*keys, *names & {extra})}


def _parameter(key: str) -> int:
    """Return the parameter index in a tensor's key, or -1 for an untrained tensor."""
    index, colon, _ = key.partition(":")
    return int(index) if colon and index.isdigit() else -1


@contextmanager
def opened(restored: Restored, name: str, path: Path) -> Iterator[Any]:
    """Map the local copy of one of a checkpoint's safetensors files."""
    try:
        file = safe_open(path, framework="pt")
    except Exception as error:  # safetensors raises different exceptions for different kinds of corruption.
        raise CheckpointDamaged(f"{restored.inside(name)}: {error}") from error
    with file:
        yield file
