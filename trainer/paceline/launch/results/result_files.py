"""The layout and record types of a training's stored results, in a folder or an object store.

Under `results.to`, NAME/results/UID holds the results of one training, and the file NAME/results/latest holds the
newest UID. Each pod uploads its script's files to POD/files and its weights to POD/weights, and then writes the *index*
POD.json, which lists them.

A listed file is never overwritten: its next version goes to POD/versions. A training that resumes another lists the
earlier training's files without copying them. Once its script has succeeded, a pod copies the current version of each
file to the *usual path*, POD/files/NAME or POD/weights/NAME.

Marker files in UID/rounds show how far each pod's uploads have come. `shared_folders.py` describes NAME/results/shared.
"""

import io
import re
from collections.abc import Iterable, Iterator
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from paceline.base import storage
from paceline.base.files import bounded_reading
from paceline.base.storage import Store
from paceline_core.errors import SpecError
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest.results_policy import is_stored
from paceline_core.spec import MAX_WORKERS

LATEST = "latest"
RUN = "run.json"
CLOSED = "closed"  # No later training resumes the one that has this file.
ROUNDS = "rounds"
SHARED = "shared"
SHARED_FILES = f"{SHARED}/files"
SHARED_PROGRESS = f"{SHARED}/progress"  # The saves of `runPolicy.keepProgress`.
EARLIER = "paceline/attempt-"  # The start of the names under which earlier versions are downloaded.
UID = re.compile(r"[0-9a-f-]{1,64}")
POD = re.compile(r"(worker|ps)-\d+")
SHA256 = re.compile(r"[0-9a-f]{64}")
CHANGED = "was changed or deleted after the training saved it"
PIECE_FILES = 1000
Kind = Literal["files", "weights", "link", "deleted"]
Uid = Annotated[str, Meta(pattern=rf"^{UID.pattern}\Z")]
T = TypeVar("T")


class PodState(StrEnum):
    """The state of a pod's script at the time when the pod's index was written."""

    RUNNING = "running"
    STOPPED = "stopped"
    FAILED = "failed"
    SUCCEEDED = "succeeded"

    @classmethod
    def worst(cls, states: Iterable["PodState"]) -> "PodState":
        """Return the state of a training, given those of its pods. The least successful one decides."""
        return min(states, key=[cls.FAILED, cls.RUNNING, cls.STOPPED, cls.SUCCEEDED].index)


class ResultFile(Struct, frozen=True, omit_defaults=True, gc=False):
    """One entry of an index: a stored file, a symbolic link or a deletion.

    `name` is relative to the working directory, or to the folder of the weights.
    """

    kind: Kind
    name: str
    size: Annotated[int, Meta(ge=0)]
    sha256: str
    attempt: int = 0  # The attempt that wrote it.
    uid: Uid = ""  # The earlier training whose folder has it.
    stored_as: str = ""  # Its path in the pod's folder, if that is not KIND/NAME.
    modified: int = 0  # In nanoseconds. Scripts find their newest checkpoint by it.
    is_executable: bool = False
    is_set_aside: bool = False  # It is downloaded, but no pod gets it.
    target: str = ""  # Of a link.
    is_temporary: bool = False  # It is set aside until the script succeeds.
    is_folder: bool = False  # Of a deletion.
    is_shared: bool = False  # It is in a shared folder, and `stored_as` is its path in the folder `results`.

    def __post_init__(self) -> None:
        for name in (self.name, self.own_path):
            if not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
                raise ValueError(f"{name!r} is not a path inside the results")
        if self.has_contents and not SHA256.fullmatch(self.sha256):
            raise ValueError(f"{self.name!r} has no valid SHA-256")

    @property
    def has_contents(self) -> bool:
        """Return True for a regular file, and False for a link or a deletion."""
        return self.kind in ("files", "weights")

    @property
    def own_path(self) -> str:
        """Return the file's path in its pod's folder."""
        return self.stored_as or f"{self.kind}/{self.name}"

    def path(self, uid: str, pod: str) -> str:
        """Return the file's path in the folder `results`, given the training and the pod that list it."""
        return self.stored_as if self.is_shared else f"{self.uid or uid}/{pod}/{self.own_path}".lstrip("/")


Listed = tuple[str, ResultFile]  # A file, after the pod that lists it.


class Change(Struct, frozen=True, omit_defaults=True, gc=False):
    """One change to an index, with the entry that it has replaced."""

    name: str
    before: ResultFile | None = None
    is_deletion: bool = False
    is_append: bool = False


class Index(Struct, frozen=True, kw_only=True):
    """The list of the files that one pod and the pods that it replaced have stored.

    The index is written after the files, so every listed file exists.
    """

    format: Literal[1, 2] = 1  # Earlier releases read format 1: the script succeeded, and files have their usual paths.
    workers: Annotated[int, Meta(ge=1, le=MAX_WORKERS)]  # Pods.
    servers: Annotated[int, Meta(ge=0, le=MAX_WORKERS)]
    files: tuple[ResultFile, ...]
    others: tuple[ResultFile, ...] = ()  # Links and deletions.
    state: PodState = PodState.SUCCEEDED
    time: Annotated[int, Meta(ge=0, lt=1 << 36)] = 0  # Unix time, on the pod's clock.
    attempt: int = 0  # This count continues in a training that resumes another.
    training_id: str = ""  # Of that attempt.
    has_gap: bool = False  # A predecessor ended without storing its last changes.
    starts_clean: bool = False  # The script refuses to run beside the files of an earlier attempt.
    refused: tuple[str, ...] = ()  # It refuses to run beside these files and folders.
    refused_in: int = -1  # The last attempt that failed like that.
    recent: tuple[tuple[Change, ...], ...] = ()  # By pass: the changes that other pods may not have caught up with.
    # The folders that await an upload. A new one ends with a slash, and includes its subfolders.
    unfinished: tuple[str, ...] = ()
    cuts: dict[str, int] = {}  # What this attempt has taken back; see `restorable_files`.

    def refuses(self, name: str) -> bool:
        """Return True if this file must not be restored, because the script refuses to start when it exists."""
        return self.starts_clean or any(f"{name}/".startswith(f"{path}/") for path in self.refused)

    @property
    def written(self) -> list[ResultFile]:
        """Return the entries of the working directory: files, links and deletions, but not the final weights."""
        return [file for file in (*self.files, *self.others) if file.kind != "weights"]

    @property
    def pods(self) -> list[str]:
        """Return the names of all of the training's pods that save results, workers first."""
        counts = ((Role.WORKER, self.workers), (Role.SERVER, self.servers))
        return [f"{role}-{ordinal}" for role, count in counts for ordinal in range(count)]


class RunLineage(Struct, frozen=True):
    """The contents of run.json: the UIDs of the earlier trainings that a training resumes, newest first."""

    earlier: tuple[Uid, ...] = ()


class PodIndexes(Struct, frozen=True):
    """The indexes of one training's results, by pod."""

    uid: Uid
    indexes: Annotated[dict[Annotated[str, Meta(pattern=rf"^{POD.pattern}\Z")], Index], Meta(min_length=1)]


def encode(value: object) -> bytes:
    """Return an index or another record as JSON."""
    return msgspec.json.encode(value)


def index_pieces(index: Index) -> Iterator[bytes]:
    """Yield an index's JSON in chunks, so that the whole text is never in memory."""
    before, opening, after = encode(replace(index, files=())).partition(b'"files":[')
    yield before + opening
    for start in range(0, len(index.files), PIECE_FILES):
        yield (b"," if start else b"") + msgspec.json.encode(index.files[start : start + PIECE_FILES])[1:-1]
    yield after


def decode(data: bytes, kind: type[T], where: str) -> T:
    """Parse JSON as a record of type `kind`. Raises SpecError, whose message starts with `where`."""
    try:
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise SpecError([f"{where}: is corrupt, or from a newer Paceline: {error}"]) from None


def index_name(pod: str) -> str:
    """Return the name of a pod's index."""
    return f"{pod}.json"


def pod_order(pod: str) -> tuple[int, str]:
    """Return the key that sorts the pods of one role by their ordinals."""
    return len(pod), pod


def begin_run(store: Store, uid: str, resumes: bool) -> RunLineage:
    """Return the earlier trainings that this training resumes. The first pod to call this stores the list."""
    previous = resumable(store)  # Read first: it names this training only after the record exists.
    run = read(store, f"{uid}/{RUN}", RunLineage)
    if run is None:
        continues = resumes and previous not in ("", uid)
        run = RunLineage((previous, *_run(store, previous).earlier) if continues else ())
        if run.earlier:
            store.write(f"{uid}/{RUN}", encode(run))
    return run


def resumable(store: Store) -> str:
    """Return the UID of the training that a new one would resume, or ""."""
    uid = latest(store)
    return uid if uid and store.read(f"{uid}/{CLOSED}") is None else ""


def first_of_run(store: Store, uid: str) -> str:
    """Return the UID of the oldest training that this one resumes, or `uid` if it resumes none."""
    return (uid, *_run(store, uid).earlier)[-1]


def indexes(store: Store, uid: str, known: dict[str, Index] | None = None) -> Iterator[tuple[str, Index]]:
    """Yield each pod's newest index, from this training or one that it continues, in the order of the pods.

    The `known` ones are not read again, which would take about 500 bytes of memory for each file.
    """
    trainings: dict[str, str] = {}
    for training in (uid, *_run(store, uid).earlier):
        for name in store.names(training):
            if name.endswith(".json") and POD.fullmatch(pod := name.removesuffix(".json")):
                trainings.setdefault(pod, training)
    for pod in sorted(trainings, key=pod_order):
        if known and pod in known:
            yield pod, known[pod]
        elif (index := read(store, f"{trainings[pod]}/{index_name(pod)}", Index)) is not None:
            yield pod, (index if trainings[pod] == uid else _inherited(index, trainings[pod]))


def read_index(location: str, pod: str) -> Index | None:
    """Return a pod's index, or None if it has saved none. Raises SpecError."""
    return read(storage.of(location, storage.CLIENT_SECONDS), index_name(pod), Index)


def contents(location: str, path: str, size: int) -> Iterator[bytes]:
    """Yield a stored file in pieces. Raises SpecError if it is missing or has another size."""
    where = f"{location}/{path}"
    if not is_stored(location):  # A pod that holds its files links to their folders.
        pod, kind, path = path.split("/", 2)
        location = str(Path(location, pod, kind).resolve())
    try:
        is_shared = SHARED in path.split("/")[:2] and where == f"{location}/{path}"
        yield from _start_of(Path(location), path, size) if is_shared else storage.of(location).pieces(path, size)
    except FileNotFoundError:
        raise SpecError([f"{where}: {CHANGED}"]) from None


def _start_of(folder: Path, path: str, size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes of a file, to which a running script may have appended more."""
    with bounded_reading.opened(folder, path) or io.BytesIO() as file:
        while size and (piece := file.read(min(size, storage.PIECE))):
            size -= len(piece)
            yield piece
    if size:
        raise FileNotFoundError(path)


def _inherited(index: Index, uid: str) -> Index:
    """Convert the index of the earlier training `uid` for use by a training that resumes it.

    The entries point to the earlier training's folder. Weights and temporary versions are dropped.
    """

    def located(file: ResultFile) -> ResultFile:
        return replace(file, uid=file.uid or uid) if file.has_contents else file

    return replace(
        index,
        format=2,
        files=tuple(located(file) for file in index.files if file.kind == "files" and not file.is_temporary),
        recent=tuple(tuple(replace(c, before=c.before and located(c.before)) for c in each) for each in index.recent),
        state=PodState.RUNNING if index.state is PodState.RUNNING else PodState.STOPPED,
        starts_clean=False,
        refused=(),
        refused_in=-1,
    )


def latest(store: Store) -> str:
    """Return the UID of the newest training that has stored anything, or ""."""
    uid = (store.read(LATEST) or b"").decode(errors="replace")
    return uid if UID.fullmatch(uid) else ""


def _run(store: Store, uid: str) -> RunLineage:
    return read(store, f"{uid}/{RUN}", RunLineage) or RunLineage()


def read(store: Store, path: str, kind: type[T]) -> T | None:
    """Read a JSON record of type `kind` from the store, or return None if it is missing. Raises SpecError."""
    data = store.read(path)
    return None if data is None else decode(data, kind, f"{store.url}/{path}")
