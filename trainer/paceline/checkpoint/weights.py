"""Save and load weights. Each shard writes its slices, and paceline/model/merged_weights.py merges them per model."""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

import torch

from paceline.checkpoint.part_report import TABLES_KIND
from paceline.checkpoint.restore import Restored
from paceline.model import merged_weights, safetensors_files, sharded_weights, tensor_files
from paceline.model.merged_weights import ServerFiles
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import Data
from paceline.terminal import script_warnings
from paceline.terminal.text import size_text
from paceline_core.errors import CheckpointDamaged
from paceline_core.launch import Launch
from paceline_core.results_policy import HELD_BYTES, TOO_LARGE_NOTE, is_stored


def save(tensors: Mapping[str, torch.Tensor], path: Path, metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file atomically, without copying the tensors. Raises OSError."""
    safetensors_files.write(path, tensor_files.content(tensors, metadata))


def final_folder(launch: Launch, nbytes: int) -> Path | None:
    """Return the folder for final weights of this size, or None if nobody would get them."""
    if launch.output:
        return Path(launch.output)
    if launch.weights is None or launch.results is None:
        return None
    if nbytes > HELD_BYTES and not is_stored(launch.results):
        script_warnings.warn("the final weights exceed %s, and come back only with --storage", size_text(HELD_BYTES))
        Path(launch.weights, TOO_LARGE_NOTE).touch()
        return None
    return Path(launch.weights)


def first_not_finite(
    trained: Iterable[tuple[str, torch.Tensor]], untrained: Iterable[tuple[str, torch.Tensor]]
) -> str | None:
    """Return the name of the first tensor with a NaN, or of a trained one with an infinity, or None.

    Untrained tensors, such as masks, may contain infinities.
    """
    for name, tensor in trained:
        if _is_real(tensor) and not bool(torch.isfinite(_extremes(tensor)).all()):
            return name
    for name, tensor in untrained:
        if _is_real(tensor) and bool(torch.isnan(_extremes(tensor)).any()):
            return name
    return None


def untrained_tensors(signature: Signature, bytes_by_name: Mapping[str, Data]) -> dict[str, torch.Tensor]:
    """Return frozen parameters and buffers by name, as views of their bytes if possible. A missing one is zero."""
    tensors = {}
    for info in signature.untrained:
        dtype = getattr(torch, info.dtype)
        data = memoryview(bytes_by_name.get(info.name, b""))
        if not data:
            tensors[info.name] = torch.zeros(info.shape, dtype=dtype, device="cpu")
            continue
        flat = torch.frombuffer(bytearray(data) if data.readonly else data, dtype=torch.uint8)
        aligned = flat.clone() if flat.data_ptr() % dtype.itemsize else flat
        tensors[info.name] = aligned.view(dtype).view(info.shape)
    return tensors


def export(restored: Restored, path: Path) -> int:
    """Write the weights of a checkpoint's first model, and return their number. Raises CheckpointDamaged, OSError."""
    pairs = [pair for pair in range(len(restored.manifest.versions)) if restored.signature(pair).model == 0]
    with ExitStack() as files:

        def paths(pair: int, kind: str) -> list[Path]:
            names = restored.files(pair, kind) + (restored.frozen_files(pair) if kind == "parameters" else [])
            return [files.enter_context(restored.local(name)) for name in names]

        def of_servers(pair: int) -> ServerFiles:
            signature = restored.signature(pair)
            return ServerFiles(
                signature, paths(pair, "parameters"), paths(pair, TABLES_KIND) if signature.tables else []
            )

        try:
            if restored.is_sharded:
                return sharded_weights.join([part for pair in pairs for part in paths(pair, "parameters")], path)
            return merged_weights.write_model([of_servers(pair) for pair in pairs], path).tensors
        except ValueError as error:
            raise CheckpointDamaged(f"{restored.place}: {error}") from error


def _is_real(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _extremes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's least and greatest value, which are NaN if any is. This needs no temporary of its size."""
    if tensor.is_complex() or not tensor.numel():
        return tensor
    return torch.stack(torch.aminmax(tensor.float() if tensor.element_size() == 1 else tensor))
