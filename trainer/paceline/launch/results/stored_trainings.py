"""List, find and select the trainings that are stored under one name. Functions raise SpecError or OSError."""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from paceline.base import storage
from paceline.launch.results import result_files, shared_folders
from paceline.launch.results.result_files import CLOSED, LATEST, UID, PodIndexes, PodState
from paceline_core.errors import SpecError
from paceline_core.manifest.checkpoint_policy import is_in_object_store
from paceline_core.manifest.results_policy import FOLDER


class StoredTraining(Struct, frozen=True):
    """One training in a storage location.

    `id` is its UID. `state` is that of its script at the last upload, whose Unix time is `time`: "running", "stopped",
    "failed" or "succeeded". It has `files` of `size` bytes in all, including those in its `shared_dirs`. `is_resumed`
    is true for the one that `--resume` continues.
    """

    id: str
    state: str
    time: int
    files: int
    size: int
    shared_dirs: tuple[str, ...] = ()
    is_resumed: bool = False


def listed(training: str, wanted: str = "") -> list[StoredTraining]:
    """Return the stored trainings, oldest first.

    `wanted` is "" for all of them, the start of a UID, or LATEST for the newest.
    """
    store = _store(training)
    uids = [result_files.latest(store)] if wanted == LATEST else [_uid(store, wanted)] if wanted else store.names("")
    found = (_summary(store, uid) for uid in uids if UID.fullmatch(uid))
    return sorted(filter(None, found), key=lambda each: each.time)


def find(training: str, uid: str = "") -> PodIndexes:
    """Return the results of the training with this UID, or of the newest."""
    store = _store(training)
    uid = uid or result_files.latest(store)
    found = dict(result_files.indexes(store, uid)) if UID.fullmatch(uid) else {}
    if not found:
        raise SpecError([f"{training}: has no results: no pod has stored any yet"])
    pod = max(found, key=lambda pod: found[pod].attempt)
    shared = shared_folders.listed(store.url, uid, found[pod].attempt)
    return PodIndexes(uid, found | {pod: replace(found[pod], files=(*found[pod].files, *shared))})


def close(training: str) -> None:
    """Mark the newest training as closed, so that later ones do not start with its files."""
    store = _store(training)
    if uid := result_files.latest(store):
        store.write(f"{uid}/{CLOSED}", b"")


def prepare(training: str, resumed: str, shared: Sequence[str]) -> None:
    """Prepare the storage for a new training with the shared folders `shared`.

    `resumed` is the UID of the training to resume, LATEST for the newest, or "" for none.
    """
    store = _store(training)
    if resumed == LATEST:
        resumed = result_files.resumable(store)
    elif resumed:
        store.remove([f"{resumed}/{CLOSED}"])
        store.write(LATEST, resumed.encode())
    if not is_in_object_store(training):
        shared_folders.prepare(store.url, resumed, shared)


def _store(training: str) -> storage.Store:
    return storage.of(f"{training}/{FOLDER}", storage.CLIENT_SECONDS)


def _uid(store: storage.Store, start: str) -> str:
    matching = [name for name in store.names("") if UID.fullmatch(name) and name.startswith(start)]
    if len(matching) != 1:
        problem = f"has {'several trainings' if matching else 'no training'} whose ID starts with {start}"
        raise SpecError([f"{store.url}: {problem}; see `paceline download NAME --list`"])
    return matching[0]


def _summary(store: storage.Store, uid: str) -> StoredTraining | None:
    indexes = [index for _, index in result_files.indexes(store, uid)]
    if not indexes:
        return None
    last = max(index.attempt for index in indexes)
    path, record = shared_folders.find(store.url, uid)
    sizes = {file.name: file.size for index in indexes for file in index.files}
    sizes |= shared_folders.sizes(store.url, path)
    state = PodState.worst(index.state for index in indexes if index.attempt == last)
    time = max(index.time for index in indexes)
    is_resumed = uid == result_files.resumable(store)
    return StoredTraining(uid, str(state), time, len(sizes), sum(sizes.values()), record.folders, is_resumed)
