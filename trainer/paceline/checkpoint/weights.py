"""Save and load weights. Each shard writes its slices, and paceline/model/merged_weights.py merges them per model."""

import os
from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

import torch
from safetensors import TensorSpec, serialize_file
from safetensors.torch import load_file

from paceline.checkpoint.manifest import WHOLE
from paceline.checkpoint.part_report import TABLES_KIND
from paceline.checkpoint.restore import Restored
from paceline.files import private_writing
from paceline.files.safetensors_errors import as_os_errors
from paceline.model import merged_weights, sharded_weights
from paceline.model.merged_weights import ServerFiles
from paceline.model.signature import Signature
from paceline.model.tensor_bytes import Data, storable
from paceline.terminal import script_warnings
from paceline.terminal.text import size_text
from paceline_core.errors import CheckpointDamaged
from paceline_core.launch import Launch
from paceline_core.results_policy import HELD_BYTES, TOO_LARGE_NOTE, is_stored


def save(tensors: Mapping[str, torch.Tensor], path: Path, metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file atomically, without copying contiguous CPU tensors. Raises OSError.

    Tensors that share memory are each stored in full.
    """
    temporary = path.with_suffix(".tmp")
    cpu_tensors = {name: storable(tensor.detach().cpu()).contiguous() for name, tensor in tensors.items()}
    specs = {
        name: TensorSpec(
            dtype=str(tensor.dtype).removeprefix("torch."),
            shape=tensor.shape,
            data_ptr=tensor.data_ptr(),
            data_len=tensor.nbytes,
        )
        for name, tensor in cpu_tensors.items()
    }
    with as_os_errors(path):
        serialize_file(specs, temporary, metadata)
    private_writing.set_mode(temporary)
    os.replace(temporary, path)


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
        if _is_real(tensor) and not bool(torch.isfinite(_wide(tensor)).all()):
            return name
    for name, tensor in untrained:
        if _is_real(tensor) and bool(torch.isnan(_wide(tensor)).any()):
            return name
    return None


def untrained_tensors(signature: Signature, bytes_by_name: Mapping[str, Data]) -> dict[str, torch.Tensor]:
    """Rebuild frozen parameters and buffers from their bytes, keyed by name."""
    tensors = {}
    for info in signature.untrained:
        dtype = getattr(torch, info.dtype)
        data = bytes_by_name.get(info.name, b"")
        flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype, device="cpu")
        tensors[info.name] = flat.view(info.shape)
    return tensors


def export(restored: Restored, path: Path) -> int:
    """Write the weights of a checkpoint's first model, and return their number. Raises CheckpointDamaged, OSError."""
    if restored.manifest.format == WHOLE:
        tensors = of_checkpoint(restored)
        save(tensors, path)
        return len(tensors)
    pairs = [pair for pair in range(len(restored.manifest.versions)) if restored.signature(pair).model == 0]
    with ExitStack() as files:

        def paths(pair: int, kind: str) -> list[Path]:
            return [files.enter_context(restored.local(name)) for name in restored.files(pair, kind)]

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


def of_checkpoint(restored: Restored) -> dict[str, torch.Tensor]:
    """Return the state dict of the first model in a whole model's checkpoint. Raises CheckpointDamaged."""
    state_dict: dict[str, torch.Tensor] = {}
    for pair in range(len(restored.manifest.versions)):
        signature = restored.signature(pair)
        if signature.model != 0:
            continue
        pieces: dict[str, torch.Tensor] = {}
        for name in restored.files(pair, "parameters"):
            with restored.local(name) as part:
                pieces |= load_file(part)
        state_dict |= _untrained(signature, pieces) | _trained(signature, pieces)
        state_dict |= {alias: state_dict[name] for alias, name in signature.aliases.items() if name in state_dict}
    return state_dict


def _is_real(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _wide(tensor: torch.Tensor) -> torch.Tensor:
    """Convert one-byte dtypes, which do not support `isfinite`, to float32."""
    return tensor.float() if tensor.element_size() == 1 else tensor


def _trained(signature: Signature, pieces: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    slices_by_index: dict[int, list[tuple[int, torch.Tensor]]] = {}
    for name, piece in pieces.items():
        index, colon, start = name.partition(":")
        if colon and index.isdigit():
            slices_by_index.setdefault(int(index), []).append((int(start), piece))
    tensors = {}
    for i, info in enumerate(signature.parameters):
        slices = [piece for _, piece in sorted(slices_by_index.get(i, []), key=lambda item: item[0])]
        empty = torch.empty(0, dtype=getattr(torch, info.dtype), device="cpu")
        tensors[info.name] = torch.cat(slices or [empty]).view(info.shape)
    return tensors


def _untrained(signature: Signature, pieces: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {info.name: pieces[info.name] for info in signature.untrained if info.name not in signature.transient}
