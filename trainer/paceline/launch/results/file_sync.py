"""Track which files of a pod's working directory are stored, and restore them."""

import hashlib
import os
import posixpath
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from paceline.base.storage import PIECE, remove_file
from paceline.base.terminal.text import size_text
from paceline.launch.results import restorable_files
from paceline.launch.results.pod_archive import BATCH_FILES, THREADS, PodArchive
from paceline.launch.results.pod_messages import USE_SHARED_DIR, TransferLog, warn_about
from paceline.launch.results.result_files import Listed, ResultFile
from paceline.launch.results.working_directory import WorkingDirectory, may_leave_the_pod, version
from paceline_core.errors import ResultsNotSaved

PARTIAL = ".partial"  # The suffix under which a half-written file is set aside.
LEFT_OUT = "credentials and files with unprintable names are not among the results"


class ChangedFile(NamedTuple):
    """The fields of a file's `os.stat` result that an upload needs.

    Complete results would take too much memory for 100,000 files.
    """

    size: int
    ctime_ns: int
    version: int

    @classmethod
    def of(cls, status: os.stat_result) -> "ChangedFile":
        """Extract the fields from an `os.stat` result."""
        return cls(status.st_size, status.st_ctime_ns, version(status))


class FileSync:
    """The record of which files in a pod's working directory are already stored.

    It lasts across the pod's attempts. Create it before the script starts.

    One thread at a time calls the methods, which raise OSError or a PacelineError.
    """

    def __init__(self, directory: WorkingDirectory) -> None:
        self._directory = directory
        self.root = directory.path
        self._seen = directory.versions()  # Of the files that need no upload.
        self._code = frozenset(self._seen)  # Every new pod has these names.
        self._inherited = self._code  # The names that come back unless their deletion is recorded.
        self.copies: dict[str, ResultFile] = {}  # The stored file, of any pod, that each seen one equals.
        self.restored: Collection[str] = ()

    def restore(self, archive: PodArchive, merged: Mapping[str, Listed]) -> None:
        """Download the files in `merged` into the working directory, and remove the last attempt's other stored files.

        The submitted code stays, unless `merged` replaces or deletes it.
        """
        present = self._directory.versions()
        for name in present:
            # A file that the storage has never had, such as a sidecar's newest, must stay.
            was_stored = name not in self._code and (name in self.copies or name + PARTIAL in archive.history.files)
            is_deleted = merged[name][1].kind == "deleted" if name in merged else was_stored
            if is_deleted:
                remove_file(self.root, name)
                self._forget(name)
        missing = {}
        for name, (_, file) in merged.items():
            copy = self.copies.get(name) if present.get(name) == self._seen.get(name) else None
            if copy is not None and (copy.sha256, copy.target) == (file.sha256, file.target):
                self.copies[name] = file
            elif file.kind != "deleted" and not self._directory.excludes(name):
                missing[name] = file.size
        self._check_room(missing, present)
        progress = TransferLog("restoring the working directory", missing)
        for_each(lambda name: self._fetch(archive, *merged[name], progress), list(missing), missing)
        date_folders(self.root, self.copies if missing else {})
        # Another pod may have replaced its own file meanwhile.
        lost = [name for name in missing if name not in self.copies and name in archive.history.files]
        for name in lost:
            del archive.history.files[name]
        warn_about("these files were changed or deleted in the storage, so the script starts without them", lost)
        replaced = [name for name in missing if name in self._code and merged[name][1].uid]
        warn_about("the resumed training had written these files, which replace the submitted ones", replaced)
        archive.index = replace(archive.index, has_gap=archive.index.has_gap or bool(lost))
        self._inherited = self._code.union(merged)
        self.restored = frozenset(self.copies)

    def record(self, archive: PodArchive, found: int, file: ResultFile, is_append: bool) -> None:
        """Add an uploaded file to the archive's history. `found` is the `version` of the local file that was read."""
        history = archive.history
        self._seen[file.name] = found
        if file is self.copies.get(file.name) or not file.target.isprintable():
            return
        self.copies[file.name] = file
        history.change(file.name, file, is_append)
        for folder in restorable_files.parents(file.name):
            if (deletion := history.files.get(folder[:-1])) is not None and deletion.is_folder:
                history.change(deletion.name, None)
        if (aside := history.files.get(file.name + PARTIAL)) is not None and aside.is_set_aside:
            del history.files[aside.name]

    def record_deletions(self, archive: PodArchive, names: Collection[str]) -> None:
        """Record these files as deleted in the archive's history.

        Folders that were deleted with them are recorded too, so that a restart does not restore other pods' files in
        those folders.
        """
        history = archive.history
        deleted = partial(ResultFile, "deleted", size=0, sha256="", attempt=archive.index.attempt)
        own = [name for name in names if name in history.files and history.files[name].attempt == archive.index.attempt]
        for name in sorted(names):
            self._forget(name)
            if may_leave_the_pod(name):
                history.change(name, deleted(name) if name in self._inherited else None)
        if own and archive.index.workers > 1:
            for folder in sorted(restorable_files.folders(own) - restorable_files.folders(self._seen)):
                if not os.path.lexists(self.root / folder):
                    history.change(folder[:-1], deleted(folder[:-1], is_folder=True))

    def changes(self) -> tuple[dict[str, ChangedFile], set[str]]:
        """Return the files and links that are new or changed since their last upload, and the deleted names."""
        changed = {}
        gone = set(self._seen)
        left_out = []
        for name, status in self._directory.files():
            gone.discard(name)
            if version(status) == self._seen.get(name):
                continue
            if may_leave_the_pod(name):
                changed[name] = ChangedFile.of(status)
            else:
                left_out.append(name)
                self._seen[name] = version(status)
        warn_about(LEFT_OUT, left_out)
        return changed, gone

    def _check_room(self, sizes: Mapping[str, int], present: Collection[str]) -> None:
        """Raise ResultsNotSaved if the files to restore do not fit on the disk.

        Otherwise the node would evict the pod for filling its disk, and so would every other node.
        """
        needed = sum(size for name, size in sizes.items() if name not in present)
        if needed and needed > (free := shutil.disk_usage(self.root).free):
            problem = f"restoring the files of all pods needs {size_text(needed)}, but the disk has {size_text(free)}"
            raise ResultsNotSaved(f"{problem}; {USE_SHARED_DIR}, or leave some out with --exclude-results")

    def _fetch(self, archive: PodArchive, pod: str, file: ResultFile, progress: TransferLog) -> None:
        self._forget(file.name)
        # Besides a missing file, these mean that one pod's file has the name of another's folder.
        with suppress(FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError):
            write(archive.pieces(pod, file), file, self.root, progress)
            self._seen[file.name] = version((self.root / file.name).lstat())
            self.copies[file.name] = file

    def _forget(self, name: str) -> None:
        self._seen.pop(name, None)
        self.copies.pop(name, None)


def write(pieces: Iterator[bytes], file: ResultFile, root: Path, progress: TransferLog) -> None:
    """Write a stored file or link into a folder. Raises FileNotFoundError if it is missing or damaged."""
    path = root / file.name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    if file.kind == "link":
        path.symlink_to(file.target)
        return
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


def date_folders(root: Path, files: Mapping[str, ResultFile]) -> None:
    """Set each folder's modification time to that of its newest file.

    Hugging Face's Trainer uses these times to choose which checkpoints to delete.
    """
    times: dict[str, int] = {}
    for name, file in files.items():
        folder = posixpath.dirname(name)
        times[folder] = max(times.get(folder, 0), file.modified)
    for folder, modified in times.items():
        if folder and modified:
            with suppress(OSError):
                os.utime(root / folder, ns=(modified, modified))


def for_each(transfer: Callable[[str], None], names: list[str], sizes: Mapping[str, int]) -> None:
    """Call `transfer` for each name: in parallel for small files, and then one at a time for large files.

    Each large transfer buffers several parts in memory.
    """
    small = [name for name in names if sizes[name] <= PIECE]
    with ThreadPoolExecutor(THREADS) as threads:
        for start in range(0, len(small), BATCH_FILES):
            list(threads.map(transfer, small[start : start + BATCH_FILES]))
    for name in names:
        if sizes[name] > PIECE:
            transfer(name)
