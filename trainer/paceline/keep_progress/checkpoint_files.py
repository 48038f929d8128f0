"""Describe the files of a framework's checkpoint, so that a later change to them is noticed."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

SAMPLED_FILES = 3  # The largest ones.
SAMPLE_BYTES = 4096


def names_in(path: Path) -> list[str]:
    """Return the paths of a checkpoint's files within it. That of a checkpoint which is a single file is "."."""
    files = [path] if path.is_file() else [each for each in path.rglob("*") if each.is_file()]
    return [str(each.relative_to(path)) for each in files]


def describe(path: Path, names: Iterable[str]) -> dict[str, Any]:
    """Return the sizes of these files of a checkpoint, and digests of a few bytes of the largest. Raises OSError."""
    sizes = {name: (path / name).stat().st_size for name in names}
    largest = sorted(sizes, key=lambda name: (sizes[name], name))[-SAMPLED_FILES:]
    return {"sizes": sizes, "samples": {name: _sample(path / name, sizes[name]) for name in largest}}


def is_intact(path: Path, described: Mapping[str, Any]) -> bool:
    """Return True if a checkpoint's files still match a result of `describe`. Raises OSError."""
    with suppress(FileNotFoundError, NotADirectoryError):
        return all(described[key] == value for key, value in describe(path, described["sizes"]).items())
    return False


def _sample(file: Path, size: int) -> str:
    """Return a digest of a file's beginning, middle and end, which shows if another run has overwritten it."""
    digest = hashlib.sha256()
    with file.open("rb") as opened:
        for offset in (0, size // 2, max(0, size - SAMPLE_BYTES)):
            opened.seek(offset)
            digest.update(opened.read(SAMPLE_BYTES))
    return digest.hexdigest()[:16]
