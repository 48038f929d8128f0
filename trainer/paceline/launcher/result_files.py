"""The stored form of a training's results, in a folder or an object store.

Under `results.to`, NAME/results/UID holds the results of one training, and NAME/results/latest the newest UID. Each pod
writes its script's files to POD/files and its weights to POD/weights, and then the index POD.json, which lists them.
"""

import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Literal

from pydantic import BaseModel, Field, ValidationError, field_validator

from paceline.checkpoint.manifest import sha256
from paceline.checkpoint.storage import checkpoint_folder, lookup
from paceline.files import bounded_reading
from paceline.reports.sources.saved_reports import LATEST, read_file
from paceline_core.checkpoint_policy import is_in_object_store
from paceline_core.errors import SpecError
from paceline_core.launch import Role
from paceline_core.results_policy import FOLDER
from paceline_core.spec import MAX_WORKERS

FIRST = f"{Role.WORKER}-0"
UID = re.compile(r"[0-9a-f-]{1,64}")
PIECE = 1 << 20  # Bytes per read.


class ResultFile(BaseModel, frozen=True):
    """One file. Its name is relative to the script's working directory, or to the folder of the weights."""

    kind: Literal["files", "weights"]
    name: str
    size: int = Field(ge=0)
    sha256: str = Field(pattern=r"^[0-9a-f]{64}$")

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
            raise ValueError(f"{name!r} is not a path inside the results")
        return name

    def path(self, pod: str) -> str:
        """Return where a pod stores this file, relative to the training's results."""
        return f"{pod}/{self.kind}/{self.name}"


class Index(BaseModel, frozen=True):
    """The list of one pod's results. Once it exists, all of its files do."""

    format: Literal[1] = 1
    workers: int = Field(ge=1, le=MAX_WORKERS)  # Pods.
    servers: int = Field(ge=0, le=MAX_WORKERS)
    files: tuple[ResultFile, ...]

    @property
    def pods(self) -> list[str]:
        """Return the pods that save results."""
        counts = ((Role.WORKER, self.workers), (Role.SERVER, self.servers))
        return [f"{role}-{ordinal}" for role, count in counts for ordinal in range(count)]


class Results(BaseModel, frozen=True):
    """The indexes of one training's results, by pod."""

    uid: str
    indexes: dict[str, Index]


def store(location: str, pod: str, kind: Literal["files", "weights"], name: str, source: Path) -> ResultFile:
    """Copy a file into a training's results. Raises OSError, StoreRefused or StoreUnreachable."""
    path = PurePosixPath(pod, kind, name)
    if is_in_object_store(location):
        from paceline.checkpoint.storage.bucket import ObjectFolder

        ObjectFolder(location).upload(str(path), source)
        return ResultFile(kind=kind, name=name, size=source.stat().st_size, sha256=sha256(source))
    stored = checkpoint_folder.write(Path(location, path.parent), path.name, partial(shutil.copyfile, source))
    return ResultFile(kind=kind, name=name, size=stored.nbytes, sha256=stored.sha256)


def commit(location: str, pod: str, index: Index) -> None:
    """Write a pod's index. The first worker also marks these results as the newest of their name."""
    lookup.place_of(location).write(index_name(pod), lambda path: path.write_text(index.model_dump_json(), "utf-8"))
    if pod == FIRST:
        parent, _, uid = location.rpartition("/")
        lookup.place_of(parent).write(LATEST, lambda path: path.write_text(uid))


def index_name(pod: str) -> str:
    """Return the name of a pod's index."""
    return f"{pod}.json"


def read_index(location: str, pod: str) -> Index | None:
    """Return a pod's index, or None if it has saved none. Raises SpecError."""
    data = read_file(location, index_name(pod))
    try:
        return None if data is None else Index.model_validate_json(data)
    except ValidationError as error:
        why = error.errors()[0]["msg"]
        raise SpecError([f"{location}/{index_name(pod)}: is corrupt, or from a newer Paceline: {why}"]) from None


def find(training: str, uid: str = "") -> Results:
    """Return the results in a training's storage location: those with this UID, or the newest. Raises SpecError."""
    uid = uid or (read_file(f"{training}/{FOLDER}", LATEST) or b"").decode(errors="replace")
    location = f"{training}/{FOLDER}/{uid}"
    first = read_index(location, FIRST) if UID.fullmatch(uid) else None
    if first is None:
        raise SpecError([f"{training}: has no results, which a training saves when its script succeeds"])
    others = {pod: index for pod in first.pods[1:] if (index := read_index(location, pod)) is not None}
    return Results(uid=uid, indexes={FIRST: first, **others})


def contents(location: str, path: str, size: int) -> Iterator[bytes]:
    """Yield a stored file in pieces. Raises SpecError if it is missing or has another size."""
    changed = SpecError([f"{location}/{path}: was changed or deleted after the training saved it"])
    if is_in_object_store(location):
        from paceline.checkpoint.storage.bucket import ObjectFolder

        folder = ObjectFolder(location)
        if folder.size(path) != size:
            raise changed
        yield from folder.pieces(path, size)
        return
    file = bounded_reading.opened(Path(location), path)
    if file is None:
        raise changed
    with file:
        if Path(location, path).stat().st_size != size:
            raise changed
        yield from iter(partial(file.read, PIECE), b"")
