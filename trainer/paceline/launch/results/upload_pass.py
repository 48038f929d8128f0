"""Upload the changes in a pod's working directory. One scan and upload is called a pass."""

import hashlib
import math
import os
import posixpath
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from paceline.base.storage import PIECE
from paceline.launch.results import restorable_files, upload_order
from paceline.launch.results.backlog import Backlog
from paceline.launch.results.captured_files import Captured, Obstacle
from paceline.launch.results.file_sync import PARTIAL, ChangedFile, FileSync, for_each
from paceline.launch.results.pod_archive import BATCH_FILES, PodArchive
from paceline.launch.results.pod_messages import TransferLog, warn_about
from paceline.launch.results.result_files import Kind, PodState, ResultFile
from paceline.launch.results.unfinished_files import OpenFiles
from paceline.launch.results.working_directory import version

BATCH_BYTES = 64 << 20
COMMIT_SECONDS = 5.0  # A long pass commits this often, so that one that is cut short keeps its finished folders.
COMMIT_FILES = 2000  # A large index waits a second longer for each so many files.
HELD_FILES = 256  # The newest changed files stay open from the start of the pass.


@dataclass(eq=False, repr=False)
class UploadPass:
    """One scan of the working directory and the upload of its changes.

    The pass first writes an index that names the folders that are about to be uploaded. It then adds files to the index
    in the order in which they were written, whole folders at a time, and records deletions last. So the index always
    describes a state that the directory could have had.

    `state` is the script's state, which the last index of the pass records. Temporary copies go to `scratch`.
    """

    sync: FileSync
    archive: PodArchive
    backlog: Backlog
    open_files: OpenFiles
    scratch: Path
    state: PodState

    def __post_init__(self) -> None:
        self._changed: dict[str, ChangedFile] = {}  # The files that are not staged yet.
        self._held: dict[str, Captured] = {}
        self._obstacles: dict[str, Obstacle] = {}
        self._appended = set[str]()
        self._pending: dict[str, str] = {}  # The folder of each file that is not listed yet.

    def run(self, most_bytes: float = math.inf) -> bool:
        """Upload the changes, up to `most_bytes`.

        Return False if some are left for a later pass. Raises OSError or a PacelineError.
        """
        archive = self.archive
        own_round = archive.next_round()
        try:
            gone = self._capture_changes()
            saves = upload_order.saves({name: each.ctime_ns for name, each in self._changed.items()}, archive.history)
            self._pending = dict(saves)
            archive.staged = {name: each for name, each in archive.staged.items() if name in saves}
            archive.history.begin_pass(awaits=archive.next_round() + 1)
            if saves:
                self._commit()
            is_complete = self._store_in_order(most_bytes)
        finally:
            for captured in self._held.values():
                captured.close()
        if is_complete:
            self.sync.record_deletions(archive, gone)
        if self.state is not PodState.RUNNING:
            self._finish(saves)
            return True
        if saves or gone or self.backlog.error:
            self._commit()
        if is_complete and archive.history.confirm(archive.finish_round(own_round), own_round + 1):
            self._commit()
        self.backlog.end_pass(self._pending, self._obstacles, saves)
        return is_complete and Obstacle.CHANGING not in self._obstacles.values()

    def _capture_changes(self) -> set[str]:
        """Find the changed files, and return the names of the deleted ones.

        While the script runs, the newest changed files are opened at once, so that they can still be read if the script
        deletes them.
        """
        self._changed, gone = self.sync.changes()
        if self.state is PodState.RUNNING and self._changed:
            for name in sorted(self._changed, key=lambda name: -self._changed[name].ctime_ns)[:HELD_FILES]:
                if (captured := self._capture(name, may_copy=True)) is not None:
                    self._held[name] = captured
            # A captured file may announce others that the first look has missed.
            self._changed.clear()  # This frees the memory for the second look.
            self._changed = self.sync.changes()[0]
            self._changed |= {name: ChangedFile.of(each.status) for name, each in self._held.items()}
            self._obstacles = {name: each for name, each in self._obstacles.items() if name in self._changed}
        self.backlog.begin_pass(self._changed)
        return gone - self._changed.keys()

    def _capture(self, name: str, may_copy: bool = False) -> Captured | None:
        """Open a file for upload. If it cannot be uploaded now, record the reason and return None."""
        try:
            captured = Captured.of(self.sync.root / name)
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError) as error:
            self._obstacles[name] = Obstacle.UNREADABLE if isinstance(error, PermissionError) else Obstacle.CHANGING
            return None
        if self.state is PodState.SUCCEEDED:
            return captured
        obstacle = captured.obstacle(name, self.sync.copies.get(name), self.open_files)
        needs_copy = may_copy and (captured.status.st_size <= PIECE or name in self.backlog.overtaken)
        if obstacle is None and (not needs_copy or captured.copy_to(self.scratch)):
            return captured
        captured.close()
        self._obstacles[name] = obstacle or Obstacle.CHANGING
        return None

    def _store_in_order(self, most_bytes: float) -> bool:
        sizes = {name: each.size for name, each in self._changed.items()}
        progress = TransferLog("storing the working directory", sizes, is_announced=self.state is not PodState.RUNNING)
        committed_at = time.monotonic()
        has_listed = False
        for batch in self._batches(sizes):
            names = [name for group in batch for name in group]
            total = sum(sizes[name] for name in names)
            most_bytes -= total
            if most_bytes < 0:
                return False
            due = committed_at + COMMIT_SECONDS + len(self.archive.history.files) / COMMIT_FILES
            if has_listed and (total > BATCH_BYTES or time.monotonic() > due):
                self._commit()
                committed_at = time.monotonic()
            for_each(lambda name: self._stage(name, progress), names, sizes)
            for group in batch:
                if any(map(self._holds_back, group)):
                    return False
                for name in group:
                    self._list(name)
            has_listed = True
        return True

    def _batches(self, sizes: dict[str, int]) -> Iterator[list[list[str]]]:
        """Yield batches of file groups. Small groups share a batch, so that they are uploaded in parallel."""
        batch: list[list[str]] = []
        total = 0
        for group in upload_order.groups(dict(self._pending)):
            size = sum(sizes[name] for name in group)
            if batch and (len(batch) == BATCH_FILES or total + size > BATCH_BYTES):
                yield batch
                batch = []
                total = 0
            batch.append(group)
            total += size
        yield batch

    def _holds_back(self, name: str) -> bool:
        is_changing = self.state is PodState.RUNNING and self._obstacles.get(name) is Obstacle.CHANGING
        return is_changing and self.backlog.may_wait_for(self._pending[name])

    def _stage(self, name: str, progress: TransferLog) -> None:
        """Upload one file without adding it to the index yet. Skip it if an earlier pass uploaded this version."""
        archive = self.archive
        found = self._changed.pop(name).version
        if name in self._obstacles or (name in archive.staged and archive.staged[name][0] == found):
            return
        if (captured := self._held.get(name) or self._capture(name)) is None:
            return
        try:
            # A newer version may announce files that this pass does not have.
            file = self._upload(name, captured, progress) if version(captured.status) == found else None
        finally:
            captured.close()
        if file is None:
            self.backlog.overtaken.add(name)
            self._obstacles[name] = Obstacle.CHANGING
        else:
            archive.staged[name] = found, file

    def _upload(self, name: str, captured: Captured, progress: TransferLog) -> ResultFile | None:
        if captured.file is None:
            return ResultFile("link", name, 0, "", self.archive.index.attempt, target=captured.target)
        stored = self.sync.copies.get(name)
        if stored is not None and captured.extends(stored):
            if stored.size == captured.status.st_size:
                return stored
            self._appended.add(name)
        return upload(self.archive, "files", name, captured, progress)

    def _list(self, name: str) -> None:
        del self._pending[name]
        if name not in self._obstacles:
            self.sync.record(self.archive, *self.archive.staged.pop(name), is_append=name in self._appended)

    def _commit(self) -> None:
        self.archive.commit(PodState.RUNNING, set(self._pending.values()))

    def _finish(self, saves: dict[str, str]) -> None:
        """Store half-written files with the suffix `.partial`, and write the attempt's last index."""
        archive = self.archive
        partial = [name for name in self._obstacles if self._set_aside(name)]
        warn_about("the script ended while it was writing a file, which is set aside", [n + PARTIAL for n in partial])
        lost = list(self._obstacles.keys() - partial)
        warn_about("these files cannot be read, or are still changing, and are not stored", lost)
        if self.state is not PodState.SUCCEEDED:
            archive.history.keep_replaced(archive.history.changes())
        archive.staged.clear()
        new = {f"{posixpath.dirname(name)}/" for name in partial if saves[name].endswith("/")}
        archive.commit(self.state, set(filter(restorable_files.NUMBERED.fullmatch, new)))

    def _set_aside(self, name: str) -> bool:
        path = self.sync.root / name
        if self.state is PodState.SUCCEEDED or not (path.is_file() and os.access(path, os.R_OK)):
            return False
        captured = Captured.of(path)
        try:
            progress = TransferLog("storing a half-written file", {name: captured.status.st_size}, is_announced=False)
            file = captured.file and upload(self.archive, "files", name + PARTIAL, captured, progress)
        finally:
            captured.close()
        if file:
            self.archive.history.files[name + PARTIAL] = replace(file, is_set_aside=True)
        return bool(file)


def upload(archive: PodArchive, kind: Kind, name: str, captured: Captured, progress: TransferLog) -> ResultFile | None:
    """Upload an opened file, and return its index entry. Return None if it was rewritten during the upload."""
    status = captured.status
    sha256 = ""

    def pieces() -> Iterator[bytes]:
        nonlocal sha256
        digest = hashlib.sha256()
        for piece in captured.pieces():
            digest.update(piece)
            progress.add(len(piece))
            yield piece
        sha256 = digest.hexdigest()

    stored_as = archive.put(f"{kind}/{name}", pieces, status.st_size)
    if not captured.still_has(sha256):
        return None
    return ResultFile(
        kind,
        name,
        status.st_size,
        sha256,
        archive.index.attempt,
        stored_as=stored_as,
        modified=status.st_mtime_ns,
        is_executable=bool(status.st_mode & stat.S_IXUSR),
    )
