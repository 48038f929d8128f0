"""Save and load weights. Each shard writes its slices, and ../model/merged_weights.py merges them per model."""

import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from paceline.base._torch.sharding import own_name
from paceline.base.terminal import script_warnings
from paceline.base.terminal.text import size_text
from paceline.training.checkpoint.part_report import TABLES_KIND
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.snapshot import STORED_KEYS
from paceline.training.model import merged_weights, safetensors_files, sharded_weights, state_values, tensor_files
from paceline.training.model.merged_weights import ServerFiles, Written
from paceline.training.model.signature import Signature
from paceline.training.model.state_entries import EXTRA_STATE
from paceline.training.model.tensor_bytes import Data, readable_tensors
from paceline_core.errors import CheckpointDamaged
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.manifest.results_policy import HELD_BYTES, TOO_LARGE_NOTE, is_stored

FIRST_SNAPSHOT = "worker-0.state"


def save(tensors: Mapping[str, torch.Tensor], path: Path, metadata: dict[str, str] | None = None) -> None:
    """Write a safetensors file atomically, without copying the tensors. Raises OSError."""
    safetensors_files.write(path, tensor_files.content(tensors, metadata))


def save_as_chunks(tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    """Write whole tensors as the only worker of a sharded model would. Raises OSError."""
    placements = {
        name: sharded_weights.ChunkPlacement((0,) * each.dim(), tuple(each.shape), (name,))
        for name, each in tensors.items()
    }
    save(tensors, path, sharded_weights.metadata(placements) | {sharded_weights.WORKERS: "1"})


def final_folder(launch: ProcessSettings, nbytes: int) -> Path | None:
    """Return the folder for final weights of this size, or None if they could be neither stored nor fetched."""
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


def models_in(restored: Restored) -> list[int]:
    """Return the indices of a checkpoint's models. Raises CheckpointDamaged."""
    return sorted({restored.signature(pair).model for pair in range(len(restored.manifest.versions))})


def export(restored: Restored, path: Path, model: int = 0) -> Written:
    """Write the state dict of one of a checkpoint's models. Raises CheckpointDamaged or OSError."""
    signatures = [restored.signature(pair) for pair in range(len(restored.manifest.versions))]
    pairs = [pair for pair, signature in enumerate(signatures) if signature.model == model]
    with ExitStack() as files:
        scratch = Path(files.enter_context(tempfile.TemporaryDirectory(prefix="paceline-export-")))
        has_snapshot = FIRST_SNAPSHOT in restored.stored and restored.stored[FIRST_SNAPSHOT].nbytes > 0
        snapshot = state_values.decode(files.enter_context(restored.local(FIRST_SNAPSHOT))) if has_snapshot else {}
        extras = scratch / "extras"
        save_as_chunks(_extra_state(snapshot, signatures[pairs[0]]), extras)
        changed = scratch / "changed"
        save(_changed_untrained(snapshot, signatures, model), changed)

        def paths(pair: int, kind: str) -> list[Path]:
            names = restored.files(pair, kind) + (restored.frozen_files(pair) if kind == "parameters" else [])
            return [files.enter_context(restored.local(name)) for name in names]

        def of_servers(pair: int) -> ServerFiles:
            tables = paths(pair, TABLES_KIND) if signatures[pair].tables else []
            return ServerFiles(signatures[pair], [*paths(pair, "parameters"), changed], tables)

        try:
            if restored.is_sharded:
                parts = [part for pair in pairs for part in paths(pair, "parameters")]
                return Written(sharded_weights.join([*parts, extras], path))
            return merged_weights.write_model([of_servers(pair) for pair in pairs], path, extras)
        except ValueError as error:
            raise CheckpointDamaged(f"{restored.place}: {error}") from error


def _extra_state(snapshot: Mapping[str, Any], signature: Signature) -> dict[str, torch.Tensor]:
    """Return those results of a model's get_extra_state() that are tensors, by their keys in its state dict."""
    saved = snapshot.get(STORED_KEYS["objects"], {}).get(EXTRA_STATE.format(model=signature.model), {})
    return readable_tensors({key: saved.get(own_name(key)) for key in signature.entries or saved})


def _changed_untrained(
    snapshot: Mapping[str, Any], signatures: Sequence[Signature], model: int
) -> dict[str, torch.Tensor]:
    """Return a model's frozen parameters and buffers that are newer in a snapshot than in the servers' files."""
    changed = snapshot.get(STORED_KEYS["changed_untrained"], {})
    infos = ((signature.model, info) for signature in signatures for info in signature.untrained)
    return {
        info.name: changed[index].to(getattr(torch, info.dtype))
        for index, (owner, info) in enumerate(infos)
        if owner == model and index in changed and changed[index].shape == info.shape
    }


def _is_real(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _extremes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's least and greatest value, which are NaN if any is. This needs no temporary of its size."""
    if tensor.is_complex() or not tensor.numel():
        return tensor
    return torch.stack(torch.aminmax(tensor.float() if tensor.element_size() == 1 else tensor))
