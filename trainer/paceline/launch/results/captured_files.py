"""Hold changed files open during an upload, so that they stay readable if the script renames or deletes them."""

import hashlib
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import BinaryIO

from paceline.base.storage import PIECE
from paceline.launch.results import unfinished_files
from paceline.launch.results.result_files import ResultFile
from paceline.launch.results.unfinished_files import LOG_SECONDS, TICK_NANOSECONDS, OpenFiles


class Obstacle(Enum):
    """The reason why a file cannot be uploaded now. Each value is a message that says what to do."""

    CHANGING = "it is written again before it can be copied; save less often, or to a new name that you then rename"
    INCOMPLETE = "it looks half-written; finish or delete it"
    UNREADABLE = "it cannot be read; change its permissions"


@dataclass
class Captured:
    """An open file or a symbolic link, with its `os.stat` result from the time when it was opened."""

    status: os.stat_result
    file: BinaryIO | None = None
    target: str = ""
    is_copy: bool = False

    @classmethod
    def of(cls, path: Path) -> "Captured":
        """Open a file, or read a link. Raises OSError."""
        if stat.S_ISLNK((status := path.lstat()).st_mode):
            return cls(status, target=os.readlink(path))
        file = path.open("rb", buffering=0)
        status = os.fstat(file.fileno())
        # A write within the same tick of the clock would leave the file's version as it is.
        time.sleep(min(TICK_NANOSECONDS, max(0, status.st_ctime_ns + TICK_NANOSECONDS - time.time_ns())) / 1e9)
        return cls(status, file)

    def obstacle(self, name: str, stored: ResultFile | None, open_files: OpenFiles) -> Obstacle | None:
        """Return why the file may be half-written, or None. `stored` is its last stored version."""
        if self.file is None:
            return None
        size = self.status.st_size
        is_recent = time.time() - self.status.st_ctime < LOG_SECONDS
        unfinished = Obstacle.CHANGING if is_recent else Obstacle.INCOMPLETE
        seconds = open_files.seconds_open(name, self.status)
        if (is_whole := unfinished_files.is_whole(self.file, name, size)) is not None:
            return None if is_whole and not self._has_changed() else unfinished
        is_shorter = stored is not None and size < stored.size
        if seconds is not None:
            return unfinished if seconds < LOG_SECONDS else Obstacle.INCOMPLETE if is_shorter else None
        if self._has_changed():  # It is a log that grows, or its writer has closed it since.
            return None if stored is None or self.extends(stored) else unfinished
        return unfinished if is_shorter and size == 0 else None

    def copy_to(self, folder: Path) -> bool:
        """Switch to a local copy, if the disk has room. Return False if the file has been rewritten meanwhile."""
        if self.file is None or shutil.disk_usage(folder).free < 3 * self.status.st_size:
            return True
        copy = Captured(self.status, tempfile.TemporaryFile(dir=folder), is_copy=True)
        assert copy.file is not None
        copy.file.writelines(self.pieces())
        copy.file.flush()
        is_intact = not self._has_changed() or self.still_has(copy.sha256())
        self.close()
        self.file = copy.file
        self.is_copy = True
        return is_intact

    def pieces(self, size: int | None = None) -> Iterator[bytes]:
        """Yield the file's contents in chunks, or only its first `size` bytes."""
        assert self.file is not None, "a link has no contents"
        end = self.status.st_size if size is None else size
        return (os.pread(self.file.fileno(), min(PIECE, end - start), start) for start in range(0, end, PIECE))

    def sha256(self, size: int | None = None) -> str:
        """Return the SHA-256 of the file's contents, or of its first `size` bytes."""
        digest = hashlib.sha256()
        for piece in self.pieces(size):
            digest.update(piece)
        return digest.hexdigest()

    def extends(self, stored: ResultFile) -> bool:
        """Return True if the file equals the stored version, or was only appended to since."""
        return stored.size <= self.status.st_size and self.sha256(stored.size) == stored.sha256

    def still_has(self, sha256: str) -> bool:
        """Return True if the contents that were read, whose checksum is `sha256`, are still valid.

        That is the case if the file is unchanged or was only appended to.
        """
        if self.file is None or not self._has_changed():
            return True
        if os.fstat(self.file.fileno()).st_size <= self.status.st_size:
            return False
        return self.sha256() == sha256 and unfinished_files.is_whole(self.file, "", 0) is None

    def close(self) -> None:
        """Close the file."""
        if self.file is not None:
            self.file.close()

    def _has_changed(self) -> bool:
        now = self.status if self.file is None or self.is_copy else os.fstat(self.file.fileno())
        return (now.st_size, now.st_mtime_ns) != (self.status.st_size, self.status.st_mtime_ns)
