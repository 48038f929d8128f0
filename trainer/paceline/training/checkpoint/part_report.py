"""The reports that a process sends about its part of a checkpoint."""

import re
from typing import Annotated

import msgspec

from paceline.base.transport.messages import Message
from paceline.training.checkpoint.manifest import FROZEN, StoredFile

SHA256 = re.compile(r"[0-9a-f]{64}")
FROZEN_CHANGED = "the script changed frozen weights while they were written; the next save copies them first"
SHARD = "shard-"  # The start of the names of a sharded model's files.
TABLES_KIND = "tables"  # Beside `parameters` and `optimizer`, in the names of a server's files.
OBJECTS_FILE = ".objects.safetensors"  # The end of the name of a worker's file with the shards of registered objects.
Size = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]


class PartProgress(Message, frozen=True):
    """The bytes that one process has moved in `seconds`. Only a save has a `total`."""

    done: Size
    total: Size
    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e9)]
    is_restore: bool = False
    is_over: bool = False


class PartReport(Message, frozen=True):
    """The files of one process's part with each optimizer group's version in them, an error, or its progress."""

    step: int
    versions: tuple[int, ...] | None = None
    files: tuple[StoredFile, ...] | None = None
    error: str | None = None
    progress: PartProgress | None = None

    def __post_init__(self) -> None:
        if self.error is None and self.progress is None and (self.versions is None or self.files is None):
            raise ValueError("a part needs its versions and files, or an error")


def shard_name(ordinal: int, pair: int) -> str:
    """Return the start of the names of one worker's files for an optimizer group of a sharded model."""
    return f"{SHARD}{ordinal}.{pair}"


def check_file(file: StoredFile, ordinal: int) -> None:
    """Raise ValueError if a reported file is malformed or belongs to another process's part."""
    known = (
        rf"(ps-|{SHARD}){ordinal}\.\d+\.(parameters|optimizer|{TABLES_KIND})\.safetensors|{SHARD}{ordinal}\.\d+\.json"
    )
    known += "|" + re.escape(shard_name(ordinal, 0) + OBJECTS_FILE)
    known += rf"|(ps-|{SHARD}){ordinal}\.\d+{re.escape(FROZEN)}\d+\.safetensors"
    known += r"|pair-\d+\.json" if ordinal == 0 else ""
    if not re.fullmatch(known, file.name) or file.nbytes < 0 or not SHA256.fullmatch(file.sha256):
        raise ValueError(f"{file.name[:100]!r} is not a file of part {ordinal}")
