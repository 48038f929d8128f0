"""The operations of a store, and the rule for retrying them."""

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TypeVar

from paceline.base.files.content import Piece
from paceline_core.errors import StoreRefused, StoreUnreachable

TIMEOUT_SECONDS = 120.0
MAX_RENEWED = 3  # The most retry periods per operation; see STABLE_SECONDS.
STABLE_SECONDS = 120.0  # An attempt that ran this long made progress, so its failure starts a new retry period.
PAUSE_SECONDS = 3.0
RECORD_BYTES = 256 << 20  # Enough for the index of a million files.
Pieces = Callable[[], Iterable[bytes]]  # Called again for each retry.
log = logging.getLogger("paceline")
T = TypeVar("T")


class WrongSize(FileNotFoundError):
    """A file exists, but not with the expected size."""


class Store(ABC):
    """A thread-safe storage location. Paths are relative to it.

    A transient error is retried for `timeout` seconds and then raises StoreUnreachable. Other errors raise StoreRefused
    or OSError. No error ever looks like a missing file.
    """

    def __init__(self, url: str, timeout: float | None = None) -> None:
        self.url = url
        self._timeout = TIMEOUT_SECONDS if timeout is None else timeout

    @abstractmethod
    def read(self, path: str, most: int = RECORD_BYTES) -> bytes | None:
        """Return a small file's contents, or None if it is missing.

        Raises SpecError if it is too large or not a regular file.
        """

    @abstractmethod
    def size(self, path: str) -> int | None:
        """Return a regular file's size, or None if there is none."""

    @abstractmethod
    def pieces(self, path: str, size: int) -> Iterator[bytes]:
        """Yield a file in pieces. Raises FileNotFoundError if it is missing or has another size."""

    @abstractmethod
    def put(self, path: str, pieces: Callable[[], Iterable[Piece]], size: int) -> None:
        """Write a file of at most this size, atomically and durably."""

    @abstractmethod
    def commit(self, name: str, data: bytes) -> bool:
        """Write the small file that marks the other files in its folder as complete.

        An object store keeps an existing file with other contents, and returns False.
        """

    @abstractmethod
    def remove(self, paths: Sequence[str]) -> None:
        """Remove files, ignoring those that are already gone."""

    @abstractmethod
    def clear(self, first: str | None = None) -> None:
        """Remove the whole location. The file `first` is removed before any other, even if this process crashes."""

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """Return the names of a folder's files and subfolders."""

    @abstractmethod
    def sizes(self, folder: str) -> Mapping[str, int]:
        """Return the size of each regular file under a folder, by its path relative to it."""

    def walk(self, folder: str) -> list[str]:
        """Return the paths of all regular files under a folder, relative to it."""
        return list(self.sizes(folder))

    def write(self, path: str, data: bytes) -> None:
        """Write a small file from bytes in memory."""
        self.put(path, lambda: [data], len(data))

    def copy(self, source: str, target: str, origin: "Store | None" = None) -> bool:
        """Copy a file of this store, or of `origin`, inside the storage. Return False if that is not possible."""
        origin = origin or self
        try:
            size = origin.size(source)
            # Azure may answer before its copy is complete.
            return size is not None and self._copy(origin, source, target) and self.size(target) == size
        except (OSError, StoreRefused):  # S3 copies at most 5 GiB in one request.
            return False

    @abstractmethod
    def _copy(self, origin: "Store", source: str, target: str) -> bool: ...

    @abstractmethod
    def _transient(self, where: str, error: Exception) -> str | None:
        """Describe an error that a retry may fix. For any other error, return None or raise a clearer one."""

    def _retried(self, path: str, request: Callable[[], T]) -> T:
        where = f"{self.url}/{path}".rstrip("/")
        deadline = 0.0
        renewed = 0
        while True:
            began = time.monotonic()
            try:
                return request()
            except Exception as error:
                if (reason := self._transient(where, error)) is None:
                    raise
                if not deadline or (time.monotonic() - began > STABLE_SECONDS and renewed < MAX_RENEWED):
                    deadline = time.monotonic() + self._timeout
                    renewed += 1
                remaining = deadline - time.monotonic()
                if remaining <= 0:
                    raise StoreUnreachable(f"{where}: {reason}") from error
                log.warning("%s: %s; retrying for up to %.0f s", where, reason, remaining)
                time.sleep(min(PAUSE_SECONDS, remaining))
