"""The interface of a checkpoint storage location. Callers use it the same way for folders and object stores."""

import hashlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from paceline.checkpoint.manifest import Manifest, StoredFile
from paceline.files.content import Content, Piece
from paceline_core.errors import CheckpointDamaged

Advance = Callable[[int], None]  # Receives the size of each piece that has been moved.


def ignore(_: int) -> None:
    """Ignore progress."""


class Tally:
    """The size and checksum of a file, taken from its pieces as they pass."""

    file: StoredFile  # Set after the last piece.

    def __init__(self, name: str, advance: Advance) -> None:
        self._name = name
        self._advance = advance

    def of(self, pieces: Iterable[Piece]) -> Iterator[Piece]:
        """Yield the pieces of one pass over the file."""
        digest = hashlib.sha256()
        nbytes = 0
        for piece in pieces:
            digest.update(piece)
            nbytes += len(piece)
            self._advance(len(piece))
            yield piece
        self.file = StoredFile(self._name, nbytes, digest.hexdigest())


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

    def write(
        self, name: str, content: Content, advance: Advance = ignore, on_staged: Callable[[], None] | None = None
    ) -> StoredFile:
        """Write one file durably, and hash it on the way.

        With `on_staged`, the content is first copied to a disk at full speed, and may change once that is called.
        """

    def link(self, source: "CheckpointLocation", file: StoredFile) -> bool:
        """Add another checkpoint's file without sending its bytes. Return False if that is not possible."""

    def commit(self, contents: Manifest) -> None:
        """Write the manifest, after checking that every file that it lists exists with the right size."""

    def discard(self) -> None:
        """Remove this checkpoint if it is unfinished, ignoring errors."""

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none. Raises CheckpointDamaged, CheckpointTooNew."""

    def sizes(self) -> Mapping[str, int]:
        """Return the size of each file by name, from one listing."""

    def pieces(self, name: str, size: int) -> Iterator[Piece]:
        """Yield a file's bytes, without verifying them. Raises FileNotFoundError if it is gone."""


def verified(location: CheckpointLocation, file: StoredFile, advance: Advance = ignore) -> Iterator[Piece]:
    """Yield a file's bytes. Raises CheckpointDamaged after the last ones if they do not match the manifest."""
    tally = Tally(file.name, advance)
    try:
        yield from tally.of(location.pieces(file.name, file.nbytes))
    except FileNotFoundError as error:
        raise CheckpointDamaged(f"{location}/{file.name}: is missing") from error
    except OSError as error:
        raise CheckpointDamaged(f"{location}/{file.name}: cannot be read: {error.strerror}") from error
    if tally.file != file:
        raise CheckpointDamaged(f"{location}/{file.name}: is corrupt (SHA-256 mismatch)")
