"""The operations that results need of a folder or an object store."""

import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from paceline.files import bounded_reading, private_writing
from paceline_core.checkpoint_policy import is_in_object_store
from paceline_core.errors import SpecError, StoreRefused

PIECE = 1 << 20  # Bytes per read.
RECORD_BYTES = 256 << 20  # Enough for the index of a million files.
Pieces = Callable[[], Iterable[bytes]]  # Called again for each retry.


class Store(Protocol):
    """A thread-safe storage location. Paths are relative to it. Methods raise OSError or a PacelineError."""

    url: str

    def read(self, path: str) -> bytes | None:
        """Return a record, or None if it is missing."""

    def pieces(self, path: str, size: int) -> Iterator[bytes]:
        """Yield a file in pieces. Raises FileNotFoundError if it is missing or has another size."""

    def put(self, path: str, pieces: Pieces, size: int) -> None:
        """Write a file of at most this size, atomically and durably."""

    def copy(self, source: str, target: str) -> bool:
        """Copy a file without moving its bytes through this process. Return False if the store cannot do that."""

    def remove(self, paths: Sequence[str]) -> None:
        """Remove files, ignoring those that are already gone."""

    def names(self, folder: str) -> list[str]:
        """Return the names of a folder's files and subfolders."""

    def walk(self, folder: str) -> list[str]:
        """Return the paths of all files under a folder, relative to it."""

    def write(self, path: str, data: bytes) -> None:
        """Write a record."""
        self.put(path, lambda: [data], len(data))


def of(url: str, timeout: float | None = None) -> Store:
    """Return the store at a path or URL. An object store that is unreachable is retried for `timeout` seconds."""
    return _Bucket(url, timeout) if is_in_object_store(url) else _Folder(url)


class _Folder(Store):
    def __init__(self, url: str) -> None:
        self.url = url
        self._root = Path(url)

    def read(self, path: str) -> bytes | None:
        return bounded_reading.whole(self._root, path, RECORD_BYTES)

    def pieces(self, path: str, size: int) -> Iterator[bytes]:
        file = bounded_reading.opened(self._root, path)
        if file is None:
            raise FileNotFoundError(path)
        with file:
            if os.fstat(file.fileno()).st_size != size:
                raise FileNotFoundError(path)
            yield from iter(partial(file.read, PIECE), b"")

    def put(self, path: str, pieces: Pieces, size: int) -> None:  # noqa: ARG002
        target = self._with_folder(path)
        temporary = target.with_name(f".paceline-{secrets.token_hex(8)}")
        try:
            with open(temporary, "xb", opener=partial(os.open, mode=private_writing.FILE)) as file:
                file.writelines(pieces())
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)

    def copy(self, source: str, target: str) -> bool:
        try:
            os.link(self._root / source, self._with_folder(target))
        except OSError:
            return False
        return True

    def remove(self, paths: Sequence[str]) -> None:
        for path in paths:
            remove_file(self._root, path)

    def names(self, folder: str) -> list[str]:
        try:
            return os.listdir(self._root / folder)
        except (FileNotFoundError, NotADirectoryError):
            return []

    def walk(self, folder: str) -> list[str]:
        top = str(self._root / folder)
        return [f"{parent}/{name}"[len(top) + 1 :] for parent, _, names in os.walk(top) for name in names]

    def _with_folder(self, path: str) -> Path:
        target = self._root / path
        target.parent.mkdir(mode=private_writing.FOLDER, parents=True, exist_ok=True)
        return target


class _Bucket(Store):
    def __init__(self, url: str, timeout: float | None) -> None:
        from paceline.checkpoint.storage import bucket, object_store  # Only object stores need the library.

        self.url = url
        name, prefix = bucket.split_url(url)
        self._prefix = f"{prefix}/".lstrip("/")
        self._store = object_store.ObjectStore(name, object_store.TIMEOUT_SECONDS if timeout is None else timeout)

    def read(self, path: str) -> bytes | None:
        try:
            return self._store.read(self._prefix + path, RECORD_BYTES)
        except ValueError as error:
            raise SpecError([f"{self.url}/{path}: {error}"]) from None

    def pieces(self, path: str, size: int) -> Iterator[bytes]:
        if self._store.size(self._prefix + path) != size:
            raise FileNotFoundError(path)
        yield from self._store.pieces(self._prefix + path, size, 4 * PIECE)

    def put(self, path: str, pieces: Pieces, size: int) -> None:
        self._store.stream(self._prefix + path, pieces, size)

    def copy(self, source: str, target: str) -> bool:
        try:
            self._store.copy(self._prefix + source, self._prefix + target)
        except (StoreRefused, FileNotFoundError):  # S3 copies at most 5 GiB in one request.
            return False
        return True

    def remove(self, paths: Sequence[str]) -> None:
        self._store.remove([self._prefix + path for path in paths])

    def names(self, folder: str) -> list[str]:
        return self._store.children(self._prefix + folder)

    def walk(self, folder: str) -> list[str]:
        top = self._prefix + folder
        return [key[len(top) + 1 :] for key in self._store.sizes(top)]


def remove_file(root: Path, path: str) -> None:
    """Remove a file under a folder, and the subfolders that this leaves empty."""
    with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
        (root / path).unlink()
    with suppress(OSError):
        for parent in Path(path).parents[:-1]:
            (root / parent).rmdir()
