"""Record which of a framework's checkpoints are complete and belong to this training, and choose one to resume from.

The records are in the folder `_paceline`, beside the checkpoints:

* Before a rank writes the checkpoint NAME, it creates `NAME.RUN.saving` and removes any earlier `NAME.json`.
* Once all ranks have finished, rank 0 writes `NAME.json`, which lists the files, and removes `NAME.RUN.saving`.

A checkpoint is used only if it still matches its record. One with neither file is not this training's.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

from paceline.base import json_text
from paceline.base.files import private_writing

RECORDS = "_paceline"  # Trainer uploads nothing to the Hub whose name begins with an underscore.
FORMAT = 1
SAMPLED_FILES = 3  # The largest ones.
SAMPLE_BYTES = 4096


@dataclass(frozen=True)
class SaveRecord:
    """The record of one complete checkpoint."""

    run: str
    start: str  # The launch of the ranks that has saved it.
    call: str  # A digest that identifies the call of train() or fit() in any attempt.
    step: int
    is_last: bool = False  # The call has no step left.
    is_resumable: bool = True  # False if it lacks the optimizer's state.
    sizes: dict[str, int] = field(default_factory=dict)  # By path within the checkpoint. A single file is ".".
    samples: dict[str, str] = field(default_factory=dict)  # Digests of a few bytes, by the same paths.
    format: int = FORMAT


class FoundCheckpoint(NamedTuple):
    """A checkpoint with its record."""

    path: Path
    record: SaveRecord


def begin(path: Path, run: str) -> None:
    """Record that a checkpoint is being written. Every rank calls this before it writes. Raises OSError."""
    marker = _marker(path, run)
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()
    _record_file(path).unlink(missing_ok=True)


def keep_previous(path: Path, run: str) -> None:
    """Move a complete file of this training out of the way of a save that would overwrite it. Raises OSError."""
    if path.is_file() and not path.is_symlink() and (record := _read(path)) and record.run == run:
        _write(_previous(path), record)
        path.replace(_previous(path))


def commit(path: Path, record: SaveRecord) -> None:
    """Record that all ranks have written a checkpoint. Raises OSError."""
    files = [path] if path.is_file() else [each for each in path.rglob("*") if each.is_file()]
    if not files:
        raise FileNotFoundError(f"{path} has no files")
    _write(path, _with_files(path, record, (str(each.relative_to(path)) for each in files)))
    _marker(path, record.run).unlink(missing_ok=True)
    if _read(_previous(path)) is not None:
        _previous(path).unlink(missing_ok=True)
    for other, _ in list(_records(path.parent)):
        if not other.exists():  # The framework has rotated it away.
            _record_file(other).unlink(missing_ok=True)


def refresh(path: Path) -> None:
    """Update a record after the script's callbacks, which may have changed the checkpoint's files. Raises OSError."""
    if (record := _read(path)) is not None:
        _write(path, _with_files(path, record, (name for name in record.sizes if (path / name).is_file())))


def complete(folders: Iterable[Path], run: str) -> list[FoundCheckpoint]:
    """Return the checkpoints that this training has completed and can resume from, newest first."""
    found = (each for folder in folders for each in _records(folder))
    own = (each for each in found if each.record.run == run and each.record.is_resumable and each.path.exists())
    return sorted(own, key=lambda each: (each.record.step, _record_file(each.path).stat().st_mtime), reverse=True)


def incomplete(folders: Iterable[Path], run: str) -> list[Path]:
    """Return the checkpoints that this training has begun to write, but has not completed."""
    suffix = f".{run}.saving"
    markers = (each for folder in folders for each in (folder / RECORDS).glob(f"*{suffix}"))
    paths = (each.parent.parent / each.name.removesuffix(suffix) for each in markers)
    return sorted(path for path in paths if path.exists() and _read(path) is None)


def is_intact(found: FoundCheckpoint) -> bool:
    """Return True if a checkpoint's files still match its record."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return _with_files(found.path, found.record, found.record.sizes) == found.record
    return False


def set_aside(path: Path, run: str) -> Path:
    """Rename a checkpoint so that no framework resumes from it or counts it in a rotation. Raises OSError."""
    names = (path.with_name(f"_{path.name}.incomplete{f'-{number}' if number else ''}") for number in count())
    target = next(each for each in names if not os.path.lexists(each))
    path.rename(target)
    _marker(path, run).unlink(missing_ok=True)
    _record_file(path).unlink(missing_ok=True)
    return target


def _with_files(path: Path, record: SaveRecord, names: Iterable[str]) -> SaveRecord:
    sizes = {name: (path / name).stat().st_size for name in names}
    largest = sorted(sizes, key=lambda name: (sizes[name], name))[-SAMPLED_FILES:]
    return replace(record, sizes=sizes, samples={name: _sample(path / name, sizes[name]) for name in largest})


def _sample(file: Path, size: int) -> str:
    """Return a digest of a file's beginning, middle and end, which shows if another run has overwritten it."""
    digest = hashlib.sha256()
    with file.open("rb") as opened:
        for offset in (0, size // 2, max(0, size - SAMPLE_BYTES)):
            opened.seek(offset)
            digest.update(opened.read(SAMPLE_BYTES))
    return digest.hexdigest()[:16]


def _records(folder: Path) -> Iterator[FoundCheckpoint]:
    for file in (folder / RECORDS).glob("*.json"):
        if (record := _read(folder / file.stem)) is not None:
            yield FoundCheckpoint(folder / file.stem, record)


def _read(path: Path) -> SaveRecord | None:
    """Return a checkpoint's record, or None if it has none that this release can read."""
    with suppress(FileNotFoundError, ValueError, TypeError):
        record = SaveRecord(**json.loads(_record_file(path).read_text()))
        return record if record.format == FORMAT else None
    return None


def _write(path: Path, record: SaveRecord) -> None:
    private_writing.replace(_record_file(path), json_text.dumps(asdict(record)).encode(), private_writing.USUAL)


def _record_file(path: Path) -> Path:
    return path.parent / RECORDS / f"{path.name}.json"


def _marker(path: Path, run: str) -> Path:
    return path.parent / RECORDS / f"{path.name}.{run}.saving"


def _previous(path: Path) -> Path:
    return path.with_name(f"_{path.name}.previous")
