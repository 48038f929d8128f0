"""A checkpoint's manifest, which lists all its other files. It is written last and marks the checkpoint as complete.

    CHECKPOINTS/step-000000120/
        checkpoint.json                 the manifest: file sizes and SHA-256, versions, shared values, the training
        ps-0.0.parameters.safetensors   shard 0's slices of the first model (`parameter:start`), and untrained tensors
        ps-0.0.optimizer.safetensors    the optimizer state of those slices (see optimizer_state.py)
        worker-0.state                  a worker's RNG state, data position and registered objects

That is format 1. A sharded model has format 2, with the files of shards.py instead of those that start with `ps-`.
Format 3 is format 1 with embedding tables, in files such as `ps-0.0.tables.safetensors` (model/table_files.py).
Format 4 is format 2 with the sharded tensors of other objects, in files such as `shard-0.0.objects.safetensors`.
Format 5 is any of these with frozen weights in files of their own, such as `ps-0.0.frozen-0.safetensors`.

The manifest's first member is the SHA-256 of its stored bytes without that line, so a change to any byte is detected.

To change what is stored, increase FORMAT and add a reader to READERS. Keep the earlier readers, and give a new field of
`Manifest` a default for them. Every format must remain a JSON object with an integer `format`, within MAX_BYTES and
MAX_VALUES: that is how an older release tells a newer checkpoint from a corrupt one.

A higher format stops a resume, because falling back to an older checkpoint would silently discard training.
"""

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from paceline.base.files import bounded_reading
from paceline_core.errors import CheckpointDamaged, UsageError

FILE = "checkpoint.json"
WHOLE = 1
SHARDED = 2
WITH_TABLES = 3
WITH_SHARDED_OBJECTS = 4
WITH_FROZEN_FILES = 5
FORMAT = WITH_FROZEN_FILES  # The newest format that this release reads.
FROZEN = ".frozen-"  # In the names of the files of frozen weights.
DAMAGE_NOTE = "damaged.txt"  # Beside the manifest, once a pod has found damage. Later attempts skip the checkpoint.
RUN_ID_KEY = "run-id"  # In `store`, where older releases accept any key.
MAX_BYTES = bounded_reading.MAX_JSON
MAX_VALUES = 200_000  # JSON values per manifest; each file takes about ten.
CHECKSUM_LINE = re.compile(rb'\{\n "checksum": "([0-9a-f]{64})",\n')
FORMAT_LINE = re.compile(rb'^ "format":.*', re.MULTILINE)


class CheckpointTooNew(UsageError):
    """A newer release saved the checkpoint. It is not corrupt, so it must not be skipped, removed or overwritten."""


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
    format: int = WHOLE

    @property
    def nbytes(self) -> int:
        """Return the total size of the files, in bytes."""
        return sum(file.nbytes for file in self.files)

    @property
    def run_id(self) -> str | None:
        """Return the ID of the run that saved the checkpoint, if it has a valid one. Scripts use it in paths."""
        text = self.store.get(RUN_ID_KEY, "")
        return text if re.fullmatch("[0-9a-f]{32}", text) else None

    def to_text(self) -> str:
        """Return the text to store, including its checksum."""
        body = json.dumps(asdict(self), indent=1, sort_keys=True, allow_nan=False) + "\n"
        checksum = hashlib.sha256(body.encode()).hexdigest()
        return f'{{\n "checksum": "{checksum}",\n' + body.removeprefix("{\n")


def parsed(data: bytes, where: str) -> Manifest:
    """Parse and verify a manifest. Raises CheckpointDamaged if it is corrupt, or CheckpointTooNew."""
    try:
        value = bounded_reading.json_value(data, MAX_VALUES)
        version = msgspec.convert(value["format"], int)
        if version > FORMAT and not _has_corrupt_format(data):
            raise CheckpointTooNew(
                f"{where}: was saved by a newer release of Paceline, in format {version}, and this release reads "
                f"formats up to {FORMAT}: upgrade Paceline to use this checkpoint"
            )
        if not _matches_checksum(data):
            raise ValueError("its contents were modified after it was written")
        if version not in READERS:
            raise ValueError(f"no release writes format {version}")
        manifest = READERS[version](value)
        if any("/" in file.name or file.name in ("", ".", "..", FILE) for file in manifest.files):
            raise ValueError("it names a file outside its folder")
    except (ValueError, KeyError, TypeError) as error:
        raise CheckpointDamaged(f"{where}: {error}") from error
    return manifest


def sha256(path: Path) -> str:
    """Return the SHA-256 of a file. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def size_problems(location: object, files: Iterable[StoredFile], sizes: Mapping[str, int]) -> list[str]:
    """Return a message for each file that is missing from a location's `sizes`, or has another size."""
    return [
        f"{location}/{file.name}: " + ("is missing" if size is None else f"has {size} bytes, expected {file.nbytes}")
        for file in files
        if (size := sizes.get(file.name)) != file.nbytes
    ]


def _matches_checksum(data: bytes) -> bool:
    line = CHECKSUM_LINE.match(data)
    return line is not None and hashlib.sha256(b"{\n" + data[line.end() :]).hexdigest() == line[1].decode()


def _has_corrupt_format(data: bytes) -> bool:
    """Return True if the checksum proves that the manifest was written with a format number that this release reads.

    A mismatch alone proves nothing, because a newer format may compute its checksum differently.
    """
    return any(_matches_checksum(FORMAT_LINE.sub(b' "format": %d,' % version, data, count=1)) for version in READERS)


def _read_fields(value: Mapping[str, Any]) -> Manifest:
    return msgspec.convert(value, Manifest)


READERS: Mapping[int, Callable[[Mapping[str, Any]], Manifest]] = dict.fromkeys(range(WHOLE, FORMAT + 1), _read_fields)
