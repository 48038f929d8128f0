"""Checkpoints in a folder, by their paths."""

from pathlib import Path

from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import Folder


def of_step(root: Path, step: int) -> Path:
    return Path(lookup.of_step(Folder(root), step).url)


def complete(root: Path) -> list[Path]:
    return [checkpoint.path for checkpoint in Folder(root).complete()]


def commit(path: Path, contents: Manifest) -> None:
    Folder(path).commit(contents)


def manifest(path: Path) -> Manifest | None:
    return Folder(path).manifest()
