"""The stored form of a training's results, in a folder or an object store.

Under `results.to`, NAME/results/UID holds the results of one training, and NAME/results/latest the newest UID. Each pod
writes its script's files to POD/files and its weights to POD/weights, and then the index POD.json, which lists them.

A listed file is never overwritten: its next version goes to POD/versions. A training that resumes another lists that
one's files where they are. Once its script has succeeded, a pod gives all of its files their usual paths.
"""

import re
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from paceline import storage
from paceline.storage import Store
from paceline_core.errors import SpecError
from paceline_core.launch import Role
from paceline_core.results_policy import FOLDER, is_stored
from paceline_core.spec import MAX_WORKERS

FIRST = f"{Role.WORKER}-0"
LATEST = "latest"
RUN = "run.json"
CLOSED = "closed"  # No later training resumes the one that has this file.
UID = re.compile(r"[0-9a-f-]{1,64}")
POD = re.compile(r"(worker|ps)-\d+")
SHA256 = re.compile(r"[0-9a-f]{64}")
CHANGED = "was changed or deleted after the training saved it"
PIECE_FILES = 1000
CLIENT_SECONDS = 10.0  # How long to retry a store, while the user waits.
Kind = Literal["files", "weights", "link", "deleted"]
Uid = Annotated[str, Meta(pattern=rf"^{UID.pattern}\Z")]
T = TypeVar("T")


class State(StrEnum):
    """The state of a pod's script when its index was written."""

    RUNNING = "running"
    STOPPED = "stopped"
    FAILED = "failed"
    SUCCEEDED = "succeeded"


class ResultFile(Struct, frozen=True, omit_defaults=True, gc=False):
    """One file, link or deletion. Its name is relative to the working directory, or to the folder of the weights."""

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

    def __post_init__(self) -> None:
        for name in (self.name, self.own_path):
            if not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
                raise ValueError(f"{name!r} is not a path inside the results")
        if self.has_contents and not SHA256.fullmatch(self.sha256):
            raise ValueError(f"{self.name!r} has no valid SHA-256")

    @property
    def has_contents(self) -> bool:
        """Return False for a link or a deletion."""
        return self.kind in ("files", "weights")

    @property
    def own_path(self) -> str:
        """Return the file's path in its pod's folder."""
        return self.stored_as or f"{self.kind}/{self.name}"

    def path(self, uid: str, pod: str) -> str:
        """Return the file's path in the folder `results`, given the training and the pod that list it."""
        return f"{self.uid or uid}/{pod}/{self.own_path}".lstrip("/")


class Index(Struct, frozen=True, kw_only=True):
    """The list of what one pod and its predecessors wrote. Once it exists, all of its files do."""

    format: Literal[1, 2] = 1  # Earlier releases read format 1: the script succeeded, and files have their usual paths.
    workers: Annotated[int, Meta(ge=1, le=MAX_WORKERS)]  # Pods.
    servers: Annotated[int, Meta(ge=0, le=MAX_WORKERS)]
    files: tuple[ResultFile, ...]
    others: tuple[ResultFile, ...] = ()  # Links and deletions.
    state: State = State.SUCCEEDED
    time: Annotated[int, Meta(ge=0, lt=1 << 36)] = 0  # Unix time, on the pod's clock.
    attempt: int = 0  # This count continues in a training that resumes another.
    training_id: str = ""  # Of that attempt.
    has_gap: bool = False  # A predecessor ended without storing its last changes.
    starts_clean: bool = False  # The script refuses to run beside the files of an earlier attempt.

    @property
    def written(self) -> list[ResultFile]:
        """Return what the script did to its working directory."""
        return [file for file in (*self.files, *self.others) if file.kind != "weights"]

    @property
    def pods(self) -> list[str]:
        """Return the pods that save results."""
        counts = ((Role.WORKER, self.workers), (Role.SERVER, self.servers))
        return [f"{role}-{ordinal}" for role, count in counts for ordinal in range(count)]


class Run(Struct, frozen=True):
    """The trainings that one training continues, newest first."""

    earlier: tuple[Uid, ...] = ()


class Results(Struct, frozen=True):
    """The indexes of one training's results, by pod."""

    uid: Uid
    indexes: Annotated[dict[Annotated[str, Meta(pattern=rf"^{POD.pattern}\Z")], Index], Meta(min_length=1)]


def encode(value: Struct) -> bytes:
    """Return an index or another record as JSON."""
    return msgspec.json.encode(value)


def index_pieces(index: Index) -> Iterator[bytes]:
    """Yield an index as JSON, without holding all of its text."""
    before, opening, after = encode(replace(index, files=())).partition(b'"files":[')
    yield before + opening
    for start in range(0, len(index.files), PIECE_FILES):
        yield (b"," if start else b"") + msgspec.json.encode(index.files[start : start + PIECE_FILES])[1:-1]
    yield after


def decode(data: bytes, kind: type[T], where: str) -> T:
    """Parse a record. Raises SpecError."""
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


def begin_run(store: Store, uid: str, resumes: bool) -> Run:
    """Return which trainings this one continues. The first of its pods records that."""
    previous = _latest(store)  # Read first: it names this training only after the record exists.
    run = _read(store, f"{uid}/{RUN}", Run)
    if run is None:
        continues = resumes and previous not in ("", uid) and store.read(f"{previous}/{CLOSED}") is None
        run = Run((previous, *_run(store, previous).earlier) if continues else ())
        if run.earlier:
            store.write(f"{uid}/{RUN}", encode(run))
    return run


def close_run(training: str) -> None:
    """Keep later trainings in a storage location from starting with the newest one's files."""
    store = storage.of(f"{training}/{FOLDER}", CLIENT_SECONDS)
    if uid := _latest(store):
        store.write(f"{uid}/{CLOSED}", b"")


def indexes(store: Store, uid: str) -> Iterator[tuple[str, Index]]:
    """Yield each pod's newest index, from this training or one that it continues, in the order of the pods."""
    trainings: dict[str, str] = {}
    for training in (uid, *_run(store, uid).earlier):
        for name in store.names(training):
            if name.endswith(".json") and POD.fullmatch(pod := name.removesuffix(".json")):
                trainings.setdefault(pod, training)
    for pod in sorted(trainings, key=pod_order):
        if (index := _read(store, f"{trainings[pod]}/{index_name(pod)}", Index)) is not None:
            yield pod, (index if trainings[pod] == uid else _inherited(index, trainings[pod]))


def read_index(location: str, pod: str) -> Index | None:
    """Return a pod's index, or None if it has saved none. Raises SpecError."""
    return _read(storage.of(location, CLIENT_SECONDS), index_name(pod), Index)


def find(training: str, uid: str = "") -> Results:
    """Return the results in a training's storage location: those with this UID, or the newest. Raises SpecError."""
    store = storage.of(f"{training}/{FOLDER}", CLIENT_SECONDS)
    uid = uid or _latest(store)
    found = dict(indexes(store, uid)) if UID.fullmatch(uid) else {}
    if not found:
        why = "no pod has stored any yet, or the trainer image's Paceline is too old for that"
        raise SpecError([f"{training}: has no results: {why}"])
    return Results(uid=uid, indexes=found)


def contents(location: str, path: str, size: int) -> Iterator[bytes]:
    """Yield a stored file in pieces. Raises SpecError if it is missing or has another size."""
    where = f"{location}/{path}"
    if not is_stored(location):  # A pod that holds its files links to their folders.
        pod, kind, path = path.split("/", 2)
        location = str(Path(location, pod, kind).resolve())
    try:
        yield from storage.of(location).pieces(path, size)
    except FileNotFoundError:
        raise SpecError([f"{where}: {CHANGED}"]) from None


def _inherited(index: Index, uid: str) -> Index:
    """Return an earlier training's index as the one that resumes it sees it."""
    files = tuple(replace(file, uid=file.uid or uid) for file in index.files if file.kind == "files")
    state = State.RUNNING if index.state is State.RUNNING else State.STOPPED
    return replace(index, format=2, files=files, state=state, starts_clean=False)


def _latest(store: Store) -> str:
    uid = (store.read(LATEST) or b"").decode(errors="replace")
    return uid if UID.fullmatch(uid) else ""


def _run(store: Store, uid: str) -> Run:
    return _read(store, f"{uid}/{RUN}", Run) or Run()


def _read(store: Store, path: str, kind: type[T]) -> T | None:
    data = store.read(path)
    return None if data is None else decode(data, kind, f"{store.url}/{path}")
