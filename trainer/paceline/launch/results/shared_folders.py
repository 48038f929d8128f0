"""The folders of `--shared-dir`, which all workers mount from the storage's volume.

The folders in use are in NAME/results/shared/files. They belong to one *run*: a training and those that resume it.
Before another run starts, the client moves `shared` into the folder of that run's first training, and back to resume.
"""

import os
import posixpath
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from paceline.base import storage
from paceline.base.terminal.text import size_text
from paceline.launch.results import file_sync, restorable_files, result_files
from paceline.launch.results.captured_files import Captured
from paceline.launch.results.pod_messages import USE_SHARED_DIR, TransferLog
from paceline.launch.results.result_files import SHARED, SHARED_FILES, SHARED_PROGRESS, Index, Listed, ResultFile, Uid
from paceline.launch.results.working_directory import WorkingDirectory, may_leave_the_pod
from paceline_core.manifest.checkpoint_policy import is_in_object_store

RECORD = "record.json"
LARGE_BYTES = 64 << 20
RESTORE_RATE = 350e6  # Bytes per second: four connections to S3.


class SharedFoldersRecord(Struct, frozen=True):
    """The contents of record.json: the shared folders, and the run that owns them.

    `folders` are relative to the working directory. `run` is the UID of the run's first training, or None until it is
    known.
    """

    folders: tuple[str, ...] = ()
    run: Uid | None = None


def find(results: str, run: str) -> tuple[str, SharedFoldersRecord]:
    """Return the path of a run's `shared` folder, relative to `results`, and its record, which may be empty."""
    in_use = _record(results, SHARED)
    return (SHARED, in_use) if in_use.run == run else (f"{run}/{SHARED}", _record(results, f"{run}/{SHARED}"))


def prepare(results: str, resumed: str, folders: Sequence[str]) -> None:
    """Create the shared folders for the next training.

    They are empty, or hold the files of the training with the UID `resumed`.
    """
    store = storage.of(results)
    run = result_files.first_of_run(store, resumed) if resumed else None
    shared = Path(results, SHARED)
    if (owner := _record(results, SHARED).run) and owner != run:
        Path(results, owner).mkdir(exist_ok=True)
        shared.rename(Path(results, owner, SHARED))
    if run and Path(results, run, SHARED).exists():
        store.remove([f"{SHARED}/{RECORD}"])
        for empty, _, _ in os.walk(shared, topdown=False):  # A training that never started has left these.
            os.rmdir(empty)
        Path(results, run, SHARED).rename(shared)
    if not folders:
        return
    known = _record(results, SHARED)
    known = known if known.run else SharedFoldersRecord()
    store.write(f"{SHARED}/{RECORD}", result_files.encode(SharedFoldersRecord(known.folders, run)))
    for folder in folders:
        Path(results, SHARED_FILES, folder).mkdir(parents=True, exist_ok=True)
    Path(results, SHARED_PROGRESS).mkdir(exist_ok=True)
    if resumed and (new := tuple(f"{folder}/" for folder in folders if folder not in known.folders)):
        _take_over_copies(store, resumed, new)
    store.write(f"{SHARED}/{RECORD}", result_files.encode(SharedFoldersRecord(tuple(folders), run)))


def claim(results: str, run: str, directory: Path) -> tuple[str, ...]:
    """Return the shared folders that a working directory mounts, and record that they belong to this run."""
    record = _record(results, SHARED)
    with suppress(FileNotFoundError):
        if any(Path(results, SHARED_FILES, folder).samefile(directory / folder) for folder in record.folders):
            if record.run != run:
                storage.of(results).write(
                    f"{SHARED}/{RECORD}", result_files.encode(SharedFoldersRecord(record.folders, run))
                )
            return record.folders
    return ()


def sizes(results: str, path: str = SHARED) -> Iterator[tuple[str, int]]:
    """Yield the name and size of each result in a `shared` folder."""
    if not is_in_object_store(results):
        for name, status in WorkingDirectory(Path(results, path, "files")).files():
            if may_leave_the_pod(name):
                yield name, status.st_size


def listed(results: str, run: str, attempt: int) -> Iterator[ResultFile]:
    """Yield an index entry for each of a run's shared files. This reads every file to compute its checksum."""
    path, _ = find(results, run)
    for name, _ in sizes(results, path):
        with suppress(FileNotFoundError):
            captured = Captured.of(Path(results, path, "files", name))
            if captured.file is not None:
                with captured.file:
                    size = captured.status.st_size
                    stored_as = f"{path}/files/{name}"
                    yield ResultFile("files", name, size, captured.sha256(), attempt, "", stored_as, is_shared=True)


def advice(indexes: Mapping[str, Index], room: float, start_seconds: float) -> str:
    """Return a recommendation to use `--shared-dir` if the stored files are too large to restore, or else "".

    `room` is the disk space of a pod in bytes, and `start_seconds` is the start timeout.
    """
    files = _restored(indexes).values()
    total = sum(file.size for _, file in files)
    if total > (most := min(room, RESTORE_RATE * start_seconds)):
        sizes = f"{size_text(total)}, but has the disk and the time for about {size_text(int(most))}"
        return f"after a restart, each pod must restore {sizes}; {USE_SHARED_DIR}"
    writers = {(posixpath.dirname(file.name), pod) for pod, file in files if file.size >= LARGE_BYTES}
    for folder, count in Counter(folder for folder, _ in writers).most_common(1):
        if count > 1:
            return f"{count} pods write large files into {folder or '.'!r}, and all restore them; {USE_SHARED_DIR}"
    return ""


def _restored(indexes: Mapping[str, Index], cuts: Mapping[str, int] | None = None) -> dict[str, Listed]:
    start = Index(workers=1, servers=0, files=(), training_id=restorable_files.NEXT, cuts=dict(cuts or {}))
    return restorable_files.restored(indexes, start, "")


def _take_over_copies(store: storage.Store, uid: str, folders: tuple[str, ...]) -> None:
    """Copy the files that the training `uid` stored under these folders into the new shared folders."""
    indexes = dict(result_files.indexes(store, uid))
    merged = _restored(indexes, restorable_files.cuts(indexes))
    files = {name: file for name, (_, file) in merged.items() if name.startswith(folders) and file.kind != "deleted"}
    progress = TransferLog("copying", {name: file.size for name, file in files.items()}, is_announced=False)
    root = Path(store.url, SHARED_FILES)
    for name, file in files.items():
        file_sync.write(store.pieces(file.path(uid, merged[name][0]), file.size), file, root, progress)
    file_sync.date_folders(root, files)


def _record(results: str, path: str) -> SharedFoldersRecord:
    if is_in_object_store(results):
        return SharedFoldersRecord()
    return result_files.read(storage.of(results), f"{path}/{RECORD}", SharedFoldersRecord) or SharedFoldersRecord()
