"""Store checkpoints on a volume, which every writer must share and which may be slow to show their files."""

import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from paceline.base.files.content import Content
from paceline.base.storage import folder_store
from paceline.base.storage.fence import Fence
from paceline.training.checkpoint.manifest import FILE, StoredFile, size_problems
from paceline.training.checkpoint.storage import visibility
from paceline.training.checkpoint.storage.location import CheckpointLocation, FileTally

FOLDER = "checkpoints"  # The default location, inside the run folder.


class Folder(CheckpointLocation):
    """A checkpoint location in a file system."""

    def __init__(self, url: Path | str, timeout: float | None = None, fence: Fence | None = None) -> None:
        super().__init__(str(Path(url)), timeout, fence)

    @property
    def store(self) -> folder_store.FolderStore:
        """Return the store of this folder's files."""
        return folder_store.FolderStore(self.url, self.timeout)

    @property
    def path(self) -> Path:
        """Return the folder's path."""
        return Path(self.url)

    @property
    def absolute(self) -> str:
        """Return the absolute path."""
        return str(self.path.resolve())

    def check_usable(self) -> None:
        """Do nothing: the writers check a folder together, in paceline/training/checkpoint/storage/folder_probe.py."""

    def check_replaceable(self) -> None:
        """Raise CheckpointTooNew if a newer release saved this checkpoint.

        The folder is listed first, because NFS would cache a failed lookup and hide the manifest that is written later.
        """
        with suppress(OSError):
            if FILE in self.store.names(""):
                super().check_replaceable()

    def _names_in(self, step: str) -> list[str] | None:
        status = self.store.status(step)
        try:
            return self.store.names(step) if status and stat.S_ISDIR(status.st_mode) else None
        except OSError:
            return [FILE]  # It may be complete, so whoever opens it reports the error.

    def _check_visible(self, files: Sequence[StoredFile]) -> None:
        if problems := visibility.wait_until_visible(self.path, lambda: size_problems(self, files, self.sizes())):
            others = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
            waited = f"after {visibility.TIMEOUT_SECONDS:g} s"
            raise OSError(f"{problems[0]}{others} {waited}. {visibility.SHARE_THE_FOLDER}")

    def _write_staged(self, name: str, content: Content, tally: FileTally, on_staged: Callable[[], None]) -> None:
        """Write the file under a temporary name in its final folder, call `on_staged`, and then hash and rename it."""
        with folder_store.replacing(self.path / name) as temporary:
            with folder_store.create(temporary) as file:
                file.writelines(content.pieces())
            on_staged()
            for _ in tally.of(self.store.pieces(temporary.name, content.nbytes)):
                pass
            folder_store.sync(temporary)
            self.check_current()


def reason(error: Exception) -> str:
    """Describe a write error, including the file name if it is known."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error) or type(error).__name__
