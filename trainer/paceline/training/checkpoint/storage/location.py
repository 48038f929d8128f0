"""Checkpoints in a store. The manifest comes last, once all files that it lists are visible.

A crash at any point leaves all complete checkpoints intact. It may leave files without a manifest, which are not a
checkpoint, and which a later save removes.
"""

import hashlib
import math
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

from paceline.base import storage
from paceline.base.files.content import PIECE, Content, Piece
from paceline.base.storage.fence import Fence
from paceline.base.storage.store import WrongSize
from paceline.training.checkpoint.manifest import (
    DAMAGE_NOTE,
    FILE,
    MAX_BYTES,
    CheckpointTooNew,
    Manifest,
    StoredFile,
    parsed,
)
from paceline_core.errors import CheckpointDamaged, SpecError, StoreRefused, StoreUnreachable, Superseded

NAME = re.compile(r"step-(\d{9,})")
LOCATION_HINT = "give trainings with the same name different checkpoint locations"
Advance = Callable[[int], None]  # Receives the size of each piece that has been moved.


def ignore(_: int) -> None:
    """Do nothing. This is the default progress callback."""


class FileTally:
    """A calculator of a file's size and checksum, from the chunks that pass through it."""

    file: StoredFile  # Set after the last piece.

    def __init__(self, name: str, advance: Advance) -> None:
        self._name = name
        self._advance = advance

    def of(self, pieces: Iterable[Piece]) -> Iterator[Piece]:
        """Yield the pieces unchanged, and set `file` to their total size and SHA-256 after the last one."""
        digest = hashlib.sha256()
        nbytes = 0
        for piece in pieces:
            digest.update(piece)
            nbytes += len(piece)
            self._advance(len(piece))
            yield piece
        self.file = StoredFile(self._name, nbytes, digest.hexdigest())


@dataclass(frozen=True)
class CheckpointLocation:
    """The storage location of one checkpoint, or of all checkpoints of a training.

    Failed operations raise the errors of `storage.Store`. On a volume, use the subclass `Folder`. With a `fence`,
    each change raises Superseded once a newer attempt has started.
    """

    url: str  # Or a path. It has no trailing slash.
    timeout: float | None = field(default=None, compare=False)
    fence: Fence | None = field(default=None, compare=False, repr=False)

    def __str__(self) -> str:
        return self.url

    @property
    def store(self) -> storage.Store:
        """Return the store of this location's files."""
        from paceline.base.storage.object_store import ObjectStore  # Only object stores need the library.

        return ObjectStore(self.url, self.timeout, bulk=True)

    @property
    def name(self) -> str:
        """Return the last component of the path or URL."""
        return os.path.basename(self.url)

    @property
    def absolute(self) -> str:
        """Return the absolute path or URL, by which another process can find this location."""
        return self.url

    def inside(self, name: str) -> Self:
        """Return the child location with this name."""
        return replace(self, url=f"{self.url.rstrip('/')}/{name}")

    def at_once(self) -> Self:
        """Return the same location, set to fail instead of waiting for an unreachable store."""
        return replace(self, timeout=0.0)

    def check_current(self) -> None:
        """Raise Superseded if a newer attempt owns this location. Call this just before changing its files."""
        if self.fence is not None:
            self.fence.check()

    def check_usable(self) -> None:
        """Check the permissions by listing files, then writing and deleting one."""
        name = f".paceline-{os.getpid()}-{os.urandom(4).hex()}"
        self.store.names("")
        self.store.commit(name, b"Paceline tries whether it may write here.\n")
        self.store.remove([name])

    def complete(self) -> Sequence[Self]:
        """Return the complete checkpoints, newest first, without verifying them."""
        return [step for step, names in self._steps() if FILE in names]

    def unfinished(self) -> Sequence[Self]:
        """Return the step folders without a manifest, which are being written or were abandoned."""
        return [step for step, names in self._steps() if FILE not in names]

    def prune(self, keep: int, newest: float = math.inf) -> None:
        """Remove all but the newest `keep` checkpoints, and unfinished ones older than the newest complete one.

        Checkpoints of steps after `newest` are neither removed nor counted: the training skipped them when it resumed.
        Those of a newer release are never removed.
        """
        steps = self._steps()
        complete = [step for step, names in steps if FILE in names and step_of(step.name) <= newest]
        failure = None
        for step, _ in steps:
            if complete and step not in complete[:keep] and step_of(step.name) < step_of(complete[0].name):
                try:
                    step.check_replaceable()
                    step.check_current()
                    step.store.clear(first=FILE)  # A partly removed checkpoint must not look complete.
                except CheckpointTooNew:
                    continue
                except OSError as error:
                    failure = error
        if failure is not None:
            raise failure

    def check_replaceable(self) -> None:
        """Raise CheckpointTooNew if a newer release saved this checkpoint. Call this before changing its files."""
        with suppress(CheckpointDamaged, StoreRefused):  # The write that follows reports a refusal.
            self.manifest()

    def begin(self) -> None:
        """Start a save by removing the manifest that an earlier attempt may have left. Raises CheckpointTooNew."""
        self.check_replaceable()
        self.check_current()
        self.store.remove([FILE, DAMAGE_NOTE])

    def write(
        self, name: str, content: Content, advance: Advance = ignore, on_staged: Callable[[], None] | None = None
    ) -> StoredFile:
        """Write one file durably, and hash it on the way.

        With `on_staged`, the content is first copied to a disk at full speed, and may change once that is called.
        """
        tally = FileTally(name, advance)
        if on_staged is None:
            self.check_current()
            self.store.put(name, lambda: tally.of(content.pieces()), content.nbytes)
        else:
            self._write_staged(name, content, tally, on_staged)
        return tally.file

    def link(self, source: "CheckpointLocation", file: StoredFile) -> bool:
        """Add another checkpoint's file without sending its bytes. Return False if that is not possible."""
        self.check_current()
        try:
            return self.store.copy(file.name, file.name, source.store) and self.store.size(file.name) == file.nbytes
        except StoreUnreachable:  # A store that cannot copy answers with a server error.
            return False

    def commit(self, contents: Manifest) -> None:
        """Write the manifest, after checking that every file that it lists exists with the right size."""
        self._check_visible(contents.files)
        self.check_current()
        if not self.store.commit(FILE, contents.to_text().encode()):
            raise StoreRefused(f"{self}: another process has completed this checkpoint: {LOCATION_HINT}")

    def discard(self) -> None:
        """Remove this checkpoint if it is unfinished. Errors are ignored, because a later save removes the rest."""
        with suppress(OSError, StoreRefused, StoreUnreachable, Superseded):
            store = self.at_once().store
            if FILE not in store.names(""):
                self.check_current()
                store.clear()

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none. Raises CheckpointDamaged, CheckpointTooNew."""
        with _reading(f"{self}/{FILE}"):
            data = self.store.read(FILE, MAX_BYTES)
        return None if data is None else parsed(data, f"{self}/{FILE}")

    def sizes(self) -> Mapping[str, int]:
        """Return the size of each file by name, from one listing."""
        with _reading(self.url):
            return self.store.sizes("")

    def _steps(self) -> list[tuple[Self, list[str]]]:
        """Return each step folder with the names in it, newest first."""
        # Listing everything at once would include the results, which can be any number of files.
        steps = sorted(filter(NAME.fullmatch, self.store.names("")), key=step_of, reverse=True)
        return [(self.inside(step), names) for step in steps if (names := self._names_in(step)) is not None]

    def _names_in(self, step: str) -> list[str] | None:
        """Return the names in a step folder, or None if it is not a folder."""
        return self.store.walk(step) or None

    def _check_visible(self, files: Sequence[StoredFile]) -> None:
        sizes = self.sizes()
        for file in files:
            if sizes.get(file.name) != file.nbytes:
                raise StoreRefused(f"{self}/{file.name}: was changed or deleted after it was written: {LOCATION_HINT}")

    def _write_staged(self, name: str, content: Content, tally: FileTally, on_staged: Callable[[], None]) -> None:
        with tempfile.TemporaryFile() as staged:  # It has no name, so it disappears with a killed process.

            def pieces() -> Iterator[Piece]:
                staged.seek(0)
                return tally.of(iter(partial(staged.read, PIECE), b""))

            staged.writelines(content.pieces())
            on_staged()
            self.check_current()
            self.store.put(name, pieces, content.nbytes)


def step_of(name: str) -> int:
    """Return the step number in a checkpoint's name."""
    return int(name.partition("-")[2])


def verified(location: CheckpointLocation, file: StoredFile, advance: Advance = ignore) -> Iterator[Piece]:
    """Yield a file's bytes. Raises CheckpointDamaged, at the latest after the last ones, if they are not as saved."""
    tally = FileTally(file.name, advance)
    with _reading(f"{location}/{file.name}"):
        yield from tally.of(location.store.pieces(file.name, file.nbytes))
    if tally.file != file:
        raise CheckpointDamaged(f"{location}/{file.name}: is corrupt (SHA-256 mismatch)")


@contextmanager
def _reading(where: str) -> Iterator[None]:
    """Convert read errors. Only a missing or malformed file means damage, for which a checkpoint is skipped."""
    try:
        yield
    except FileNotFoundError as error:
        problem = "is corrupt (wrong size)" if isinstance(error, WrongSize) else "is missing"
        raise CheckpointDamaged(f"{where}: {problem}") from error
    except SpecError as error:
        raise CheckpointDamaged(str(error)) from error
    except OSError as error:
        kind = StoreRefused if isinstance(error, PermissionError) else StoreUnreachable
        raise kind(f"{where}: cannot be read: {error.strerror}") from error
