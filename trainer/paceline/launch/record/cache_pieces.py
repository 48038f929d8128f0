"""Pack the files of compiler caches into pieces for storage, and unpack them into a pod's folders.

    NAME/record/UID/caches/v2/PROCESSOR/TIME-RANDOM.zip

`v2` is the format's version, and a pod ignores other versions. A piece holds files that no earlier piece has, under
names such as `inductor/fxgraph/...` and `triton/...`. It never changes, so a pod that was replaced, but still reaches
the storage, can only add valid entries. Zip has a checksum for each file, so no damaged file is ever put in place. In
storage, a piece is preceded by its signature, which `cache_carrier.py` adds and checks.
"""

import io
import os
import re
import secrets
import shutil
import stat
import time
import zipfile
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paceline.base.storage import folder_store
from paceline.launch._torch import compiler_caches

FOLDER = "caches/v2"
PIECE = re.compile(r"[0-9]{13}-[0-9a-f]{8}\.zip")
LIMIT_BYTES = 512 << 20  # Of all files for one processor, before compression.
FILE_BYTES = 64 << 20  # A larger file is left out.
FULL_BYTES = 16 << 20  # A piece takes no further file beyond this.
PIECE_BYTES = FULL_BYTES + FILE_BYTES + (1 << 20)
# Each file and each piece also counts this much against the limit, which bounds their numbers.
FILE_OVERHEAD = 4 << 10
PIECE_OVERHEAD = 256 << 10


class CacheFile(NamedTuple):
    """A file in a cache folder. Files sort in the order of their last changes."""

    changed: int  # Nanoseconds since the epoch.
    name: str  # In a piece.
    size: int
    path: Path


class CachePieces:
    """One pod's cache folders by compiler, and its account of what is stored. One thread calls the methods.

    Files from before `began`, in nanoseconds since the epoch, are part of the image and are not stored.
    """

    def __init__(self, folders: Mapping[str, Path], began: int) -> None:
        self._folders = folders
        self._room = LIMIT_BYTES
        self._known: set[str] = set()  # The files that need no upload.
        self._known.update(file.name for file in self.new_files() if file.changed < began)
        self.has_left_out = False  # A file did not fit.

    def new_files(self) -> set[CacheFile]:
        """Return the files that are neither stored nor part of the image."""
        return {file for compiler, folder in self._folders.items() for file in self._walk(folder, compiler)}

    def pack(self, files: set[CacheFile]) -> Iterator[tuple[str, bytes]]:
        """Yield the name and the contents of each piece for these files, which then count as stored."""
        waiting = deque(sorted(files))
        while waiting:
            buffer = io.BytesIO()
            full_at = self._room - FULL_BYTES
            with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False) as piece:
                while waiting and self._room > full_at:
                    file = waiting.popleft()
                    with suppress(FileNotFoundError, PermissionError):  # The script may clear its cache.
                        if compiler_caches.is_complete(file.path) and self._admit(file.name, file.size):
                            piece.write(file.path, file.name)
            if piece.namelist():
                self._room -= PIECE_OVERHEAD
                yield f"{time.time_ns() // 10**6:013d}-{secrets.token_hex(4)}.zip", buffer.getvalue()

    def unpack(self, data: bytes) -> int:
        """Add a piece's files to the folders, and return their number. An existing file is kept.

        Each file appears atomically, because the script may already be compiling. A damaged piece can raise any error.
        """
        count = 0
        try:
            with zipfile.ZipFile(io.BytesIO(data)) as piece:
                for member in sorted(piece.infolist(), key=_is_group):
                    path = self._path_of(member.filename)
                    if path and self._admit(member.filename, member.file_size) and not os.path.lexists(path):
                        count += self._extract(piece, member, path)
        finally:
            self._room -= PIECE_OVERHEAD
        return count

    def _extract(self, piece: zipfile.ZipFile, member: zipfile.ZipInfo, path: Path) -> bool:
        self._known.remove(member.filename)  # If it cannot be restored, it is stored again once it is compiled.
        with piece.open(member) as source:
            group = compiler_caches.relocated_group(source.read(FILE_BYTES), path.parent) if _is_group(member) else b""
            if group is None:
                return False
            with folder_store.replacing(path) as temporary, temporary.open("xb") as target:
                shutil.copyfileobj(io.BytesIO(group) if group else source, target)
        self._known.add(member.filename)
        return True

    def _admit(self, name: str, size: int) -> bool:
        """Count a file against the limit, and return False if it does not fit."""
        self._known.add(name)
        if size > FILE_BYTES or size + FILE_OVERHEAD > self._room:
            self.has_left_out = True
            return False
        self._room -= size + FILE_OVERHEAD
        return True

    def _path_of(self, name: str) -> Path | None:
        """Return the path for a name in a piece, or None if it does not belong in one of the folders."""
        compiler, *parts = name.split("/")
        if compiler in self._folders and parts and all(map(compiler_caches.is_reusable, parts)):
            return self._folders[compiler].joinpath(*parts)
        return None

    def _walk(self, folder: Path | str, prefix: str) -> Iterator[CacheFile]:
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                name = f"{prefix}/{entry.name}"
                if name in self._known or not compiler_caches.is_reusable(entry.name):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    yield from self._walk(entry.path, name)
                elif stat.S_ISREG((status := entry.stat(follow_symlinks=False)).st_mode):
                    yield CacheFile(status.st_mtime_ns, name, status.st_size, Path(entry.path))


def _is_group(member: zipfile.ZipInfo) -> bool:
    return member.filename.rpartition("/")[2].startswith(compiler_caches.GROUP_PREFIX)
