"""Checkpoints in a folder. Each file is written under a temporary name, synced and renamed; the manifest comes last.

A crash at any point leaves all complete checkpoints intact. It may leave a folder without a manifest, which is not a
checkpoint. Every writer must see the same folder: the manifest is written only once all files that it lists are
visible.
"""

import errno
import math
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from paceline.checkpoint import manifest
from paceline.checkpoint.manifest import CheckpointTooNew, Manifest, StoredFile
from paceline.checkpoint.storage import visibility
from paceline.checkpoint.storage.location import Advance, CheckpointLocation, Tally, ignore
from paceline.files import private_writing
from paceline.files.content import PIECE, Content, Piece
from paceline.files.open_flags import BINARY, NO_BLOCK, NO_FOLLOW
from paceline_core.errors import CheckpointDamaged

FOLDER = "checkpoints"  # The default location, inside the run folder.
NAME = re.compile(r"step-(\d{9,})")


@dataclass(frozen=True)
class Folder:
    """A folder that implements `CheckpointLocation`. Failed operations raise OSError."""

    path: Path

    def __str__(self) -> str:
        return str(self.path)

    @property
    def name(self) -> str:
        """Return the folder's name."""
        return self.path.name

    @property
    def absolute(self) -> str:
        """Return the absolute path."""
        return str(self.path.resolve())

    def inside(self, name: str) -> "Folder":
        """Return the subfolder with this name."""
        return Folder(self.path / name)

    def at_once(self) -> "Folder":
        """Return this folder unchanged, because folder operations are not retried."""
        return self

    def check_usable(self) -> None:
        """Do nothing: the writers check a folder together, in paceline/checkpoint/storage/folder_probe.py."""

    def complete(self) -> Sequence["Folder"]:
        """Return the complete checkpoints, newest first, without verifying them."""
        return [Folder(path) for path in complete(self.path)]

    def unfinished(self) -> Sequence["Folder"]:
        """Return the step folders without a manifest, which are being written or were abandoned."""
        return [Folder(path) for path in _in(self.path) if NAME.fullmatch(path.name) and not _may_be_whole(path)]

    def prune(self, keep: int, newest: float = math.inf) -> None:
        """Remove all but the newest `keep` checkpoints, and older unfinished ones. Ignore steps after `newest`."""
        prune(self.path, keep, newest)

    def check_replaceable(self) -> None:
        """Raise CheckpointTooNew if a newer release saved this checkpoint."""
        with suppress(CheckpointDamaged, OSError):
            # List the folder first: NFS would cache a failed lookup, and hide the manifest that is written later.
            if manifest.FILE in os.listdir(self.path):
                self.manifest()

    def begin(self) -> None:
        """Start a save by removing the manifest that an earlier attempt may have left. Raises CheckpointTooNew."""
        self.check_replaceable()
        for name in (manifest.FILE, manifest.DAMAGE_NOTE):
            (self.path / name).unlink(missing_ok=True)

    def write(
        self, name: str, content: Content, advance: Advance = ignore, on_staged: Callable[[], None] | None = None
    ) -> StoredFile:
        """Write one file durably. With `on_staged`, it is hashed only after that call."""
        tally = Tally(name, advance)
        with _replacing(self.path / name) as temporary:
            with temporary.open("xb") as file:
                private_writing.set_mode(temporary)
                file.writelines(content.pieces() if on_staged else tally.of(content.pieces()))
            if on_staged:
                on_staged()
                for _ in tally.of(self.pieces(temporary.name, content.nbytes)):
                    pass
        return tally.file

    def link(self, source: CheckpointLocation, file: StoredFile) -> bool:
        """Add a hard link to another folder's file, or a copy where the file system has no such links."""
        if not isinstance(source, Folder):
            return False
        original = source.path / file.name
        if original.is_symlink() or not original.is_file() or original.stat().st_size != file.nbytes:
            return False
        with _replacing(self.path / file.name) as temporary:
            try:
                os.link(original, temporary)
            except OSError:
                shutil.copyfile(original, temporary)
                private_writing.set_mode(temporary)
        return True

    def commit(self, contents: Manifest) -> None:
        """Write the manifest once all files that it lists are visible."""
        commit(self.path, contents)

    def discard(self) -> None:
        """Remove this checkpoint if it is unfinished, ignoring errors."""
        with suppress(OSError):
            if not (self.path / manifest.FILE).exists():
                shutil.rmtree(self.path, ignore_errors=True)

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None if there is none. Raises CheckpointDamaged, CheckpointTooNew."""
        return manifest.read(self.path)

    def sizes(self) -> Mapping[str, int]:
        """Return the size of each regular file, by name."""
        sizes = {}
        with suppress(FileNotFoundError), os.scandir(self.path) as entries:
            for entry in entries:
                with suppress(FileNotFoundError):  # A writer has renamed it.
                    if entry.is_file(follow_symlinks=False):
                        sizes[entry.name] = entry.stat().st_size
        return sizes

    def pieces(self, name: str, size: int) -> Iterator[Piece]:
        """Yield a file's bytes."""
        with open(os.open(self.path / name, os.O_RDONLY | BINARY | NO_BLOCK | NO_FOLLOW), "rb") as file:
            yield from iter(partial(file.read, min(PIECE, size + 1)), b"")


def of_step(root: Path, step: int) -> Path:
    """Return the path of a step's checkpoint, which may not exist yet."""
    return root / f"step-{step:09d}"


def step_of(name: str) -> int:
    """Return the step number in a checkpoint's name."""
    return int(name.partition("-")[2])


@contextmanager
def _replacing(path: Path) -> Iterator[Path]:
    """Yield the path at which to create a file, and then sync it and give it its name. Raises OSError."""
    path.parent.mkdir(mode=private_writing.FOLDER, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.tmp")
    temporary.unlink(missing_ok=True)  # A killed save may have left a link to another checkpoint's file.
    try:
        yield temporary
        _make_durable(temporary)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)


def commit(folder: Path, contents: Manifest) -> None:
    """Write the manifest once every file that it lists is visible here with the right size. Raises OSError."""
    problems = visibility.wait_until_visible(
        folder, lambda: manifest.size_problems(folder, contents.files, Folder(folder).sizes())
    )
    if problems:
        others = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        raise OSError(f"{problems[0]}{others} after {visibility.TIMEOUT_SECONDS:g} s. {visibility.SHARE_THE_FOLDER}")
    _make_durable(folder)  # Sync the directory entries of the files before the manifest refers to them.
    Folder(folder).write(manifest.FILE, Content.of(contents.to_text().encode()))
    _make_durable(folder)
    _make_durable(folder.parent)


def complete(root: Path) -> list[Path]:
    """Return the complete checkpoints in a folder, newest first, without verifying them."""
    paths = sorted((p for p in _in(root) if NAME.fullmatch(p.name)), key=lambda path: step_of(path.name), reverse=True)
    return [path for path in paths if _may_be_whole(path)]


def reason(error: Exception) -> str:
    """Describe a write error, including the file name if it is known."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error) or type(error).__name__


def prune(root: Path, keep: int, newest: float = math.inf) -> None:
    """Prune as `CheckpointLocation.prune` describes. Raises OSError if a checkpoint could not be removed."""
    checkpoints = [path for path in complete(root) if step_of(path.name) <= newest]
    failure = None
    for path in _in(root):
        if (
            NAME.fullmatch(path.name)
            and path not in checkpoints[:keep]
            and checkpoints
            and step_of(path.name) < step_of(checkpoints[0].name)
        ):
            try:
                Folder(path).check_replaceable()
                _remove(path)
            except CheckpointTooNew:
                continue
            except OSError as error:
                failure = error
    if failure is not None:
        raise failure


def _may_be_whole(path: Path) -> bool:
    """Return True if the manifest exists or is inaccessible, so that unreadable checkpoints get reported."""
    try:
        return (path / manifest.FILE).exists()
    except OSError:
        return True


def _remove(path: Path) -> None:
    """Remove a checkpoint, manifest first, so that a partly removed one never looks complete."""
    (path / manifest.FILE).unlink(missing_ok=True)
    _make_durable(path)
    shutil.rmtree(path)


def _in(root: Path) -> list[Path]:
    try:
        return [path for path in root.iterdir() if path.is_dir() and not path.is_symlink()]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _make_durable(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some network file systems cannot sync a folder; their server makes a rename durable.
        if error.errno not in (errno.EINVAL, errno.ENOTSUP) or not path.is_dir():
            raise
    finally:
        os.close(descriptor)
