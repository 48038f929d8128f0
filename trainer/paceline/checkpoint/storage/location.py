"""The interface of a checkpoint storage location. Callers use it the same way for folders and object stores."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from paceline.checkpoint.manifest import Manifest, StoredFile


class CheckpointLocation(Protocol):
    """The storage location of one checkpoint, or of all checkpoints of a training. `str()` returns its path or URL.

    Failed operations raise OSError for a folder, and StoreUnreachable or StoreRefused for an object store.
    """

    @property
    def name(self) -> str:
        """Return the last component of the path or URL."""

    @property
    def absolute(self) -> str:
        """Return the absolute path or URL, by which another process can find this location."""

    def inside(self, name: str) -> "CheckpointLocation":
        """Return the child location with this name."""

    def at_once(self) -> "CheckpointLocation":
        """Return the same location, set to fail instead of waiting for an unreachable store."""

    def check_usable(self) -> None:
        """Check read and write access, for storage whose permissions can be found only by trying."""

    def complete(self) -> Sequence["CheckpointLocation"]:
        """Return the complete checkpoints, newest first, without verifying them."""

    def unfinished(self) -> Sequence["CheckpointLocation"]:
        """Return the step folders without a manifest, which are being written or were abandoned."""

    def prune(self, keep: int, newest: float = math.inf) -> None:
        """Remove all but the newest `keep` checkpoints, and unfinished ones older than the newest complete one.

        Checkpoints of steps after `newest` are neither removed nor counted: the training skipped them when it resumed.
        Those of a newer release are never removed.
        """

    def check_replaceable(self) -> None:
        """Raise CheckpointTooNew if a newer release saved this checkpoint. Call this before changing its files."""

    def begin(self) -> None:
        """Start a save by removing the manifest that an earlier attempt may have left. Raises CheckpointTooNew."""

    def write(self, name: str, fill: Callable[[Path], object]) -> StoredFile:
        """Write one file durably. `fill` must create the file at the path that it receives."""

    def commit(self, contents: Manifest) -> None:
        """Write the manifest, after checking that every file that it lists exists with the right size."""

    def discard(self) -> None:
        """Remove this checkpoint if it is unfinished, ignoring errors."""

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none. Raises CheckpointDamaged, CheckpointTooNew."""

    def problems(self, manifest: Manifest, reads: bool = True) -> list[str]:
        """Return a message for each missing or corrupt file. If `reads` is False, check only the sizes."""

    def local(self, file: StoredFile) -> AbstractContextManager[Path]:
        """Return a context that provides a local path for reading the file. Raises CheckpointDamaged."""
