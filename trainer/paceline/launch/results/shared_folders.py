"""The folders of `--shared-dir`, which all workers mount from the storage's volume.

The folders in use are in NAME/results/shared/files, and belong to one training. Before the next one starts, the client
moves `shared` into the folder of its owner, where nothing changes it any more. A training that resumes gets a copy,
because its script may overwrite any file, even by starting over.
"""

import posixpath
import shutil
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
from paceline_core.errors import SpecError
from paceline_core.manifest.checkpoint_policy import is_in_object_store

RECORD = "record.json"
LARGE_BYTES = 64 << 20
RESTORE_RATE = 350e6  # Bytes per second: four connections to S3.


class SharedFoldersRecord(Struct, frozen=True):
    """The contents of record.json: the shared folders, relative to the working directory, and their owner."""

    folders: tuple[str, ...] = ()
    run: Uid | None = None  # The oldest training that the owner resumes, or the owner. None until a pod has started.
    training: Uid | None = None  # The owner. In the records of 0.6.0, all trainings of a run own the folders together.
    is_copy: bool = False  # It has only copies of stored files, because no pod has started with it.


def find(results: str, uid: str) -> tuple[str, SharedFoldersRecord]:
    """Return the path of a training's `shared` folder, relative to `results`, and its record, which may be empty."""
    run = result_files.first_of_run(storage.of(results), uid)
    for path in (SHARED, f"{uid}/{SHARED}", f"{run}/{SHARED}"):
        record = _record(results, path)
        if record.training == uid or (record.training is None and record.run == run):
            return path, record
    return f"{uid}/{SHARED}", SharedFoldersRecord()


def prepare(results: str, resumed: str, folders: Sequence[str]) -> None:
    """Create the shared folders for the next training. Raises SpecError.

    They are empty, or hold a copy of the files of the training with the UID `resumed`.
    """
    store = storage.of(results)
    shared = Path(results, SHARED)
    in_use = _record(results, SHARED)
    if owner := in_use.training or in_use.run:
        Path(results, owner).mkdir(exist_ok=True)
        shared.rename(Path(results, owner, SHARED))
    elif in_use.is_copy:
        shutil.rmtree(shared)
    if not folders:
        return
    store.write(f"{SHARED}/{RECORD}", result_files.encode(SharedFoldersRecord(tuple(folders), is_copy=bool(resumed))))
    for folder in folders:
        Path(results, SHARED_FILES, folder).mkdir(parents=True, exist_ok=True)
    Path(results, SHARED_PROGRESS).mkdir(exist_ok=True)
    if resumed:
        path, earlier = find(results, resumed)
        if earlier.folders:
            _copy(results, path)
        if new := tuple(f"{folder}/" for folder in folders if folder not in earlier.folders):
            _take_over_copies(store, resumed, new)


def claim(results: str, uid: str, directory: Path) -> tuple[str, ...]:
    """Return the shared folders that a working directory mounts, and record that they belong to this training."""
    record = _record(results, SHARED)
    with suppress(FileNotFoundError):
        if any(Path(results, SHARED_FILES, folder).samefile(directory / folder) for folder in record.folders):
            if record.training != uid:
                store = storage.of(results)
                claimed = SharedFoldersRecord(record.folders, result_files.first_of_run(store, uid), uid)
                store.write(f"{SHARED}/{RECORD}", result_files.encode(claimed))
            return record.folders
    return ()


def sizes(results: str, path: str = SHARED) -> Iterator[tuple[str, int]]:
    """Yield the name and size of each result in a `shared` folder."""
    if not is_in_object_store(results):
        for name, status in WorkingDirectory(Path(results, path, "files")).files():
            if may_leave_the_pod(name):
                yield name, status.st_size


def listed(results: str, uid: str, attempt: int) -> Iterator[ResultFile]:
    """Yield an index entry for each of a training's shared files. This reads every file for its checksum."""
    path, _ = find(results, uid)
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


def _copy(results: str, path: str) -> None:
    """Copy the files of an earlier `shared` folder into the one in use, with their times. Raises SpecError."""
    try:
        shutil.copytree(Path(results, path, "files"), Path(results, SHARED_FILES), symlinks=True, dirs_exist_ok=True)
        if (saves := Path(results, path, "progress")).exists():
            shutil.copytree(saves, Path(results, SHARED_PROGRESS), dirs_exist_ok=True)
    except shutil.Error as error:
        for copy in (SHARED_FILES, SHARED_PROGRESS):  # The volume may be full.
            shutil.rmtree(Path(results, copy), ignore_errors=True)
        size = size_text(sum(size for _, size in sizes(results, path)))
        problem = f"the shared files of the training to resume ({size}) cannot be copied: {error.args[0][0][2]}"
        fix = f"make room on the volume, or delete old checkpoints in results/{path}/files, and submit again"
        raise SpecError([f"{problem}; {fix}"]) from None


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
