"""Find the files of tensors that a script writes, and hash those tensors as bytes. Nothing is unpickled."""

import hashlib
import os
import re
import stat
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path
from typing import IO

from paceline.training.checkpoint.storage.checkpoint_folder import FOLDER
from paceline.training.model import safetensors_files, weight_files

ZIP = b"PK\x03\x04"
NPY = b"\x93NUMPY"
STORAGE = re.compile(r"[^/]+/data/\d+")  # A tensor's memory in torch.save's archive.
ATTEMPT = re.compile(r"^attempt-\d+/")
OWN_FILES = (*weight_files.WHOLE, weight_files.shard_file("*"), "weights-worker-*")
READ_BYTES = 1 << 20


class WrittenFiles:
    """A tracker of the files that one run writes.

    Create it before the run starts. `scratch` is the folder with the check's own files.
    """

    def __init__(self, working_folder: Path, run_folder: Path, scratch: Path) -> None:
        self._working = working_folder.resolve()
        self._run = run_folder
        self._scratch = scratch.resolve()
        self._before = dict(_change_times(self._working, self._scratch))

    def digests(self) -> dict[str, str]:
        """Return the `tensor_digest` of each file that has been written, by its name for the user."""
        paths = {
            os.path.relpath(path, self._working): path
            for path, changed in _change_times(self._working, self._scratch)
            if changed != self._before.get(path)
        }
        # A restart moves the run folder's files aside, and the newest version of each counts.
        for path in sorted(dict(_change_times(self._run, self._run / FOLDER)), key=os.path.getmtime):
            name = ATTEMPT.sub("", os.path.relpath(path, self._run))
            if not any(fnmatch(name, pattern) for pattern in OWN_FILES):
                paths[f"$PACELINE_OUTPUT/{name}"] = path
        return {name: digest for name, path in paths.items() if (digest := tensor_digest(Path(path)))}


def tensor_digest(path: Path) -> str | None:
    """Hash the tensors in a file of safetensors, torch.save or NumPy. Return None if it has none that can be read."""
    try:
        with path.open("rb") as file:
            parts = sorted(set(_tensor_hashes(file, path.stat().st_size)))
    except (OSError, ValueError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error):
        return None
    return hashlib.sha256(repr(parts).encode()).hexdigest() if parts else None


def _tensor_hashes(file: IO[bytes], nbytes: int) -> Iterator[str]:
    start = file.read(safetensors_files.LENGTH.size + 1)
    file.seek(0)
    if start.startswith(NPY):
        yield _hash(file, nbytes)
    elif start.startswith(ZIP):
        with zipfile.ZipFile(file) as archive:
            for member in archive.infolist():
                # torch numbers its tensors in the order of a dict's keys, which a resume may change.
                name = member.filename if member.filename.endswith(".npy") else ""
                if name or STORAGE.fullmatch(member.filename):
                    with archive.open(member) as data:
                        yield name + _hash(data, member.file_size)
    elif start.endswith(b"{"):
        for info in safetensors_files.read_header(file.read, nbytes)[0]:
            yield f"{info}{_hash(file, info.nbytes)}"


def _hash(file: IO[bytes], nbytes: int) -> str:
    digest = hashlib.sha256()
    for start in range(0, nbytes, READ_BYTES):
        digest.update(file.read(min(READ_BYTES, nbytes - start)))
    return digest.hexdigest()


def _change_times(root: Path, skipped: Path) -> Iterator[tuple[str, int]]:
    """Yield each regular file with the time of its last change, except in hidden folders and installed packages."""
    for folder, folders, names in os.walk(root):
        folders[:] = [
            name
            for name in folders
            if not name.startswith(".") and name != "site-packages" and Path(folder, name) != skipped
        ]
        for name in names:
            path = os.path.join(folder, name)
            with suppress(OSError):
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode):
                    yield path, status.st_ctime_ns
