"""A checkpoint's manifest, which lists all its other files. It is written last and marks the checkpoint as complete.

    CHECKPOINTS/step-000000120/
        checkpoint.json                 the manifest: file sizes and SHA-256, versions, shared values, the training
        ps-0.0.parameters.safetensors   shard 0's slices of the first model (`parameter:start`), and untrained tensors
        ps-0.0.optimizer.safetensors    the optimizer state of those slices (see optimizer_state.py)
        worker-0.state                  a worker's RNG state, data position and registered objects

The manifest includes a checksum of its own canonical serialization, so a change to any byte is detected.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from paceline.files import bounded_reading
from paceline_core.errors import CheckpointDamaged, SpecError

FILE = "checkpoint.json"
FORMAT = 1
CHUNK = 1 << 20
MAX_BYTES = bounded_reading.MAX_JSON
MAX_VALUES = 200_000  # JSON values per manifest; each file takes about ten.


@dataclass(frozen=True)
class StoredFile:
    """The name, size and checksum of one checkpoint file at the time it was written."""

    name: str
    nbytes: int
    sha256: str


@dataclass(frozen=True)
class Manifest:
    """The metadata and file list of one checkpoint."""

    step: int  # Updates so far, summed over all optimizer groups.
    versions: tuple[int, ...]  # Updates per optimizer group.
    training: str
    specification: str  # SHA-256 of the training's specification.
    saved: float  # Unix time
    shards: int
    workers: int
    store: Mapping[str, str] = field(default_factory=dict)  # The first value that worker 0 stored under each key.
    files: tuple[StoredFile, ...] = ()

    @property
    def nbytes(self) -> int:
        """Return the total size of the files, in bytes."""
        return sum(file.nbytes for file in self.files)

    def to_text(self) -> str:
        """Return the canonical serialization, including its checksum."""
        body = {"format": FORMAT, **asdict(self)}
        return _canonical_json({**body, "checksum": hashlib.sha256(_canonical_json(body).encode()).hexdigest()})


def read(folder: Path) -> Manifest | None:
    """Read the manifest in a folder, or return None if there is none. Raises CheckpointDamaged if it is corrupt."""
    try:
        data = bounded_reading.whole(folder, FILE, MAX_BYTES)
    except SpecError as error:
        raise CheckpointDamaged(f"{folder / FILE}: {error}") from error
    return None if data is None else parsed(data, str(folder / FILE))


def parsed(data: bytes, where: str) -> Manifest:
    """Parse and verify a manifest. Raises CheckpointDamaged if it is corrupt."""
    try:
        value = bounded_reading.json_value(data, MAX_VALUES)
        manifest = _from_value(value)
        if data.decode() != manifest.to_text():
            raise ValueError("its contents were modified after it was written")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise CheckpointDamaged(f"{where}: {error}") from error
    return manifest


def sha256(path: Path) -> str:
    """Return the SHA-256 of a file. Raises OSError."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(CHUNK):
            digest.update(data)
    return digest.hexdigest()


def problems(folder: Path, manifest: Manifest, reads: bool = True) -> list[str]:
    """Return a message for each missing or corrupt file. If `reads` is False, check only the sizes."""
    return [problem for file in manifest.files if (problem := _problem(folder / file.name, file, reads)) is not None]


def difference(where: str, file: StoredFile, nbytes: int, checksum: Callable[[], str]) -> str | None:
    """Describe how a file's size or checksum differs from its manifest entry, or return None if both match."""
    if nbytes != file.nbytes:
        return f"{where}: has {nbytes} bytes, expected {file.nbytes}"
    return None if checksum() == file.sha256 else f"{where}: is corrupt (SHA-256 mismatch)"


def _problem(path: Path, file: StoredFile, reads: bool) -> str | None:
    try:
        if not path.is_file() or path.is_symlink():
            return f"{path}: is missing"
        return difference(str(path), file, path.stat().st_size, lambda: sha256(path) if reads else file.sha256)
    except OSError as error:
        return f"{path}: cannot be read: {error.strerror}"


def _from_value(value: Mapping[str, Any]) -> Manifest:
    if value["format"] != FORMAT:
        raise ValueError(f"its format is {value['format']!r}; this version reads {FORMAT}")
    files = tuple(StoredFile(str(f["name"]), int(f["nbytes"]), str(f["sha256"])) for f in value["files"])
    if any("/" in f.name or f.name in ("", ".", "..", FILE) for f in files):
        raise ValueError("it names a file outside its folder")
    return Manifest(
        int(value["step"]),
        tuple(int(v) for v in value["versions"]),
        str(value["training"]),
        str(value["specification"]),
        float(value["saved"]),
        int(value["shards"]),
        int(value["workers"]),
        {str(k): str(v) for k, v in value["store"].items()},
        files,
    )


def _canonical_json(value: Mapping[str, Any]) -> str:
    return json.dumps(value, indent=1, sort_keys=True, allow_nan=False) + "\n"
