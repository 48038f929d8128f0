"""Copy files between a pod's working directory and its archive."""

import hashlib
import math
import os
import posixpath
import stat
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from paceline.launcher.pod import unfinished_files
from paceline.launcher.pod.pod_archive import BATCH_FILES, THREADS, Listed, PodArchive
from paceline.launcher.pod.pod_messages import Progress, warn_about
from paceline.launcher.pod.unfinished_files import LOG_SECONDS, TICK_NANOSECONDS, OpenFiles
from paceline.launcher.pod.working_directory import WorkingDirectory, may_leave_the_pod, version
from paceline.launcher.result_files import Kind, ResultFile, State
from paceline.storage import PIECE, remove_file

PARTIAL = ".partial"  # The suffix under which a half-written file is set aside.
BATCH_BYTES = 64 << 20
COMMIT_SECONDS = 5.0  # A long pass commits this often, so that one that is cut short keeps its finished folders.
COMMIT_FILES = 2000  # A large index waits a second longer for each so many files.
LEFT_OUT = "credentials and files with unprintable names are not among the results"


class FileSync:
    """A pod's record of its files, across its attempts. Create it before the script starts.

    One thread at a time calls the methods, which raise OSError or a PacelineError.
    """

    def __init__(self, directory: WorkingDirectory) -> None:
        self._directory = directory
        self._root = directory.path
        self._seen = directory.versions()  # Of the files that need no upload.
        self._code = frozenset(self._seen)  # Every new pod has these names.
        self._inherited = self._code  # The names that come back unless their deletion is recorded.
        self._copies: dict[str, ResultFile] = {}  # The stored file, of any pod, that each seen one equals.
        self.has_restored = False

    def restore(self, archive: PodArchive, merged: Mapping[str, Listed]) -> None:
        """Make the directory hold the code and these files, instead of those of the last attempt."""
        present = self._directory.versions()
        for name in present:
            # A file that the storage has never had, such as a sidecar's newest, must stay.
            was_stored = name not in self._code and (name in self._copies or name + PARTIAL in archive.files)
            is_deleted = merged[name][1].kind == "deleted" if name in merged else was_stored
            if is_deleted:
                remove_file(self._root, name)
                self._forget(name)
        missing = {}
        for name, (_, file) in merged.items():
            copy = self._copies.get(name) if present.get(name) == self._seen.get(name) else None
            if copy is not None and (copy.sha256, copy.target) == (file.sha256, file.target):
                self._copies[name] = file
            elif file.kind != "deleted" and not self._directory.excludes(name):
                missing[name] = file.size
        progress = Progress("restoring the working directory", missing)
        for batch in _batches(missing):
            _for_each(lambda name: self._fetch(archive, *merged[name], progress), batch, missing)
        _date_folders(self._root, self._copies if missing else {})
        # Another pod may have replaced its own file meanwhile.
        lost = [name for name in missing if name not in self._copies and name in archive.files]
        for name in lost:
            del archive.files[name]
        warn_about("these files were changed or deleted in the storage, so the script starts without them", lost)
        replaced = [name for name in missing if name in self._code and merged[name][1].uid]
        warn_about("the resumed training had written these files, which replace the submitted ones", replaced)
        archive.index = replace(archive.index, has_gap=archive.index.has_gap or bool(lost))
        self._inherited = self._code.union(merged)
        self.has_restored = bool(self._copies)

    def store(self, archive: PodArchive, open_files: OpenFiles, state: State, most_bytes: float = math.inf) -> bool:
        """Upload what has changed, smallest folders first. Return True if the archive needs a commit."""
        changed, gone = self.changes()
        if changed:
            archive.check_current()
        progress = Progress("storing the working directory", changed, is_announced=state is not State.RUNNING)
        committed_at = time.monotonic()
        postponed: list[str] = []

        def send(name: str) -> None:
            if not self._send(archive, open_files, state, name, progress):
                postponed.append(name)

        for batch in _batches(changed):
            most_bytes -= sum(changed[name] for name in batch)
            if most_bytes < 0:
                return True
            if time.monotonic() > committed_at + COMMIT_SECONDS + len(archive.files) / COMMIT_FILES:
                archive.commit(State.RUNNING)
                committed_at = time.monotonic()
            _for_each(send, batch, changed)
        if state is not State.RUNNING:
            warn_about("these files cannot be read, or are still changing, and are not stored", postponed)
        elif any(name not in self._copies for name in postponed):
            return True  # A deleted checkpoint stays in the storage until the one that replaces it is there.
        for name in gone:
            self._forget(name)
            archive.files.pop(name, None)
            if name in self._inherited and may_leave_the_pod(name):
                archive.files[name] = ResultFile("deleted", name, 0, "", archive.index.attempt)
        return bool(changed or gone)

    def changes(self) -> tuple[dict[str, int], set[str]]:
        """Return the sizes of the files and links that are not stored as they are, and the names that are gone."""
        changed = {}
        gone = set(self._seen)
        left_out = []
        for name, status in self._directory.files():
            gone.discard(name)
            if version(status) == self._seen.get(name):
                continue
            if may_leave_the_pod(name):
                changed[name] = status.st_size
            else:
                left_out.append(name)
                self._seen[name] = version(status)
        warn_about(LEFT_OUT, left_out)
        return changed, gone

    def _send(self, archive: PodArchive, open_files: OpenFiles, state: State, name: str, progress: Progress) -> bool:
        """Store one file or link. Return False if it has to wait for a later pass."""
        path = self._root / name
        try:
            if path.is_symlink():
                link = ResultFile("link", name, 0, "", archive.index.attempt, target=os.readlink(path))
                if link.target.isprintable():
                    archive.files[name] = self._remember(link, path.lstat())
                return True
            file = path.open("rb", buffering=0)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return False
        except PermissionError:
            return state is State.RUNNING  # The last pass names it.
        with file:
            status = os.fstat(file.fileno())
            # A write within the same tick of the clock would leave the file's version as it is.
            time.sleep(min(TICK_NANOSECONDS, max(0, status.st_ctime_ns + TICK_NANOSECONDS - time.time_ns())) / 1e9)
            copy = self._copies.get(name)
            if copy is not None and copy.size == status.st_size and copy.sha256 == _sha256(file, copy.size):
                self._remember(copy, status)
            elif state is State.SUCCEEDED or _is_finished(file, name, status, copy, open_files):
                if (stored := upload(archive, "files", name, file, status, progress)) is None:
                    return False
                archive.files[name] = self._remember(stored, status)
                if (aside := archive.files.get(name + PARTIAL)) is not None and aside.is_set_aside:
                    del archive.files[aside.name]
            elif state is State.RUNNING:
                return False
            elif (stored := upload(archive, "files", name + PARTIAL, file, status, progress)) is not None:
                archive.files[stored.name] = replace(stored, is_set_aside=True)
                warn_about("the script ended while it was writing a file, which is set aside", [stored.name])
        return True

    def _fetch(self, archive: PodArchive, pod: str, file: ResultFile, progress: Progress) -> None:
        path = self._root / file.name
        self._forget(file.name)
        # Besides a missing file, these mean that one pod's file has the name of another's folder.
        with suppress(FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            if file.kind == "link":
                path.symlink_to(file.target)
            else:
                _download(archive.pieces(pod, file), file, path, progress)
            self._remember(file, path.lstat())

    def _remember(self, file: ResultFile, status: os.stat_result) -> ResultFile:
        self._seen[file.name] = version(status)
        self._copies[file.name] = file
        return file

    def _forget(self, name: str) -> None:
        self._seen.pop(name, None)
        self._copies.pop(name, None)


def upload(
    archive: PodArchive, kind: Kind, name: str, file: BinaryIO, status: os.stat_result, progress: Progress
) -> ResultFile | None:
    """Store an open file as it was when it had this status. Return None if it has been rewritten meanwhile."""
    size = status.st_size
    sha256 = ""

    def pieces() -> Iterator[bytes]:
        nonlocal sha256
        digest = hashlib.sha256()
        for piece in _pieces(file, size):
            digest.update(piece)
            progress.add(len(piece))
            yield piece
        sha256 = digest.hexdigest()

    stored_as = archive.put(f"{kind}/{name}", pieces, size)
    if _has_changed(file, status) and not (os.fstat(file.fileno()).st_size > size and _sha256(file, size) == sha256):
        return None
    return ResultFile(
        kind,
        name,
        size,
        sha256,
        archive.index.attempt,
        stored_as=stored_as,
        modified=status.st_mtime_ns,
        is_executable=bool(status.st_mode & stat.S_IXUSR),
    )


def _is_finished(
    file: BinaryIO, name: str, status: os.stat_result, copy: ResultFile | None, open_files: OpenFiles
) -> bool:
    """Return False if a file may be half-written. `copy` is its last stored version."""
    seconds = open_files.seconds_open(name, status)
    if (is_whole := unfinished_files.is_whole(file, name, status.st_size)) is not None:
        return is_whole and not _has_changed(file, status)
    is_shorter = copy is not None and status.st_size < copy.size
    if seconds is not None:
        return seconds >= LOG_SECONDS and not is_shorter
    if _has_changed(file, status):  # It is a log that grows, or its writer has closed it since.
        return copy is None or _sha256(file, min(copy.size, status.st_size)) == copy.sha256
    return not (is_shorter and status.st_size == 0)


def _has_changed(file: BinaryIO, before: os.stat_result) -> bool:
    now = os.fstat(file.fileno())
    return (now.st_size, now.st_mtime_ns) != (before.st_size, before.st_mtime_ns)


def _pieces(file: BinaryIO, size: int) -> Iterator[bytes]:
    return (os.pread(file.fileno(), min(PIECE, size - start), start) for start in range(0, size, PIECE))


def _sha256(file: BinaryIO, size: int) -> str:
    digest = hashlib.sha256()
    for piece in _pieces(file, size):
        digest.update(piece)
    return digest.hexdigest()


def _download(pieces: Iterator[bytes], file: ResultFile, path: Path, progress: Progress) -> None:
    """Write a stored file. Raises FileNotFoundError if it is missing or damaged."""
    digest = hashlib.sha256()
    try:
        with open(path, "xb", opener=partial(os.open, mode=0o777 if file.is_executable else 0o666)) as output:
            for piece in pieces:
                digest.update(piece)
                output.write(piece)
                progress.add(len(piece))
        if digest.hexdigest() != file.sha256:
            raise FileNotFoundError(path)
    except FileNotFoundError:
        path.unlink(missing_ok=True)
        raise
    if file.modified:
        os.utime(path, ns=(file.modified, file.modified))


def _date_folders(root: Path, files: Mapping[str, ResultFile]) -> None:
    """Give each folder the time of its newest file, because Trainer deletes its oldest checkpoints by that."""
    times: dict[str, int] = {}
    for name, file in files.items():
        folder = posixpath.dirname(name)
        times[folder] = max(times.get(folder, 0), file.modified)
    for folder, modified in times.items():
        if folder and modified:
            with suppress(OSError):
                os.utime(root / folder, ns=(modified, modified))


def _batches(sizes: Mapping[str, int]) -> Iterator[list[str]]:
    """Yield the names in batches of whole folders, because the files of one checkpoint belong together."""
    folders: dict[str, list[str]] = {}
    for name in sizes:
        folders.setdefault(posixpath.dirname(name), []).append(name)
    batch: list[str] = []
    total = 0
    for size, names in sorted((sum(sizes[name] for name in names), names) for names in folders.values()):
        if batch and (len(batch) + len(names) > BATCH_FILES or total + size > BATCH_BYTES):
            yield batch
            batch = []
            total = 0
        batch += names
        total += size
    if batch:
        yield batch


def _for_each(transfer: Callable[[str], None], names: list[str], sizes: Mapping[str, int]) -> None:
    """Transfer small files in parallel, and large ones in turn, because each of those buffers several parts."""
    small = [name for name in names if sizes[name] <= PIECE]
    with ThreadPoolExecutor(THREADS) as threads:
        for start in range(0, len(small), BATCH_FILES):
            list(threads.map(transfer, small[start : start + BATCH_FILES]))
    for name in names:
        if sizes[name] > PIECE:
            transfer(name)
