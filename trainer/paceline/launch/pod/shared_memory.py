"""Remove the shared memory that an attempt leaves behind when its pod restarts in place."""

import shutil
from contextlib import suppress
from pathlib import Path


class SharedMemory:
    """A cleaner for the segments that killed processes leave in a pod's shared memory folder.

    It does nothing if `folder` is None.
    """

    def __init__(self, folder: str | None) -> None:
        self._folder = folder
        self._before = self._entries()

    def clear(self) -> None:
        """Remove the entries that were added since this object was created."""
        for path in self._entries() - self._before:
            with suppress(OSError):
                if path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink()

    def _entries(self) -> set[Path]:
        return set(Path(self._folder).glob("*")) if self._folder else set()
