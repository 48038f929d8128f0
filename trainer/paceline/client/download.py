"""Write a training's results into a local folder, without overwriting anything unasked or leaving that folder."""

import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from fnmatch import fnmatch
from pathlib import Path

from paceline.checkpoint.manifest import sha256
from paceline.client.storage import Storage
from paceline.launcher.result_files import Index, ResultFile
from paceline.model import weight_files
from paceline.telemetry import json_text
from paceline_core.errors import SpecError

STAGING = ".paceline-download"  # In the target. It holds finished files by their hash, so a download can be resumed.
MERGE = "merge"  # In that folder.
WEIGHTS = "paceline"  # The folder for final weights whose name the script has used too.
NAMES_SHOWN = 3
OnProgress = Callable[[int, int], object]  # Called with the bytes received, and the bytes known to be needed.


class Download:
    """One download. Call `fetch` for some pods at a time, and then `finish`. Both raise SpecError.

    Where pods wrote different files under one name, the first worker's gets it, and the others go to POD/NAME.
    """

    def __init__(self, target: Path, overwrite: bool = False, on_progress: OnProgress = lambda *_: None) -> None:
        self.target = target
        self.indexes: dict[str, Index] = {}  # Of the pods whose files have arrived.
        self._staging = target / STAGING
        self._overwrite = overwrite
        self._on_progress = on_progress
        self._present = set[str]()  # The names that already have the right contents.
        self._received = 0
        self._needed = 0

    def fetch(self, store: Storage, folder: str, indexes: Mapping[str, Index]) -> None:
        """Download these pods' files from a folder of a store, unless they are here already."""
        try:
            plan = _plan(self.indexes | dict(indexes))
            self._check(plan)
            needed = {file.sha256 for name, file in plan.items() if name not in self._present}
            missing = {
                file.sha256: (file.path(pod), file)
                for pod, index in indexes.items()
                for file in index.files
                if (file.sha256 in needed or _is_part(file)) and not (self._staging / file.sha256).exists()
            }
            self._staging.mkdir(parents=True, exist_ok=True)
            (self._staging / ".gitignore").write_text("*\n")
            if missing:
                self._receive(store, folder, dict(missing.values()))
        except OSError as error:
            raise self._unwritable(error) from None
        self.indexes |= indexes

    def finish(self) -> list[Path]:
        """Give the files their names, and return their paths."""
        if not self.indexes:
            return []
        try:
            merged = self._merged_weights()
            plan = _plan(self.indexes, merged or [])
            self._check(plan)
            placed: dict[str, Path] = {}
            for name, file in plan.items():
                if name in self._present:
                    continue
                staged = self._staging / file.sha256
                if file.sha256 in placed:
                    shutil.copyfile(placed[file.sha256], staged)
                (self.target / name).parent.mkdir(parents=True, exist_ok=True)
                placed[file.sha256] = staged.replace(self.target / name)
            if merged is None:
                raise SpecError([f"the parts of the weights do not fit together; they are in {self._staging / MERGE}"])
            shutil.rmtree(self._staging)
        except OSError as error:
            raise self._unwritable(error) from None
        return [self.target / name for name in plan]

    def missing_pods(self) -> list[str]:
        """Return the pods whose results have not been fetched."""
        return [pod for pod in next(iter(self.indexes.values())).pods if pod not in self.indexes]

    def has_part(self, pod: str) -> bool:
        """Return True if a part of the weights has been fetched from this pod."""
        return any(map(_is_part, self.indexes[pod].files))

    def missing_parts(self) -> list[str]:
        """Return the pods whose parts of the weights are missing: other servers, or a sharded model's workers."""
        roles = tuple({pod.rpartition("-")[0] for pod in self.indexes if self.has_part(pod)})
        return [pod for pod in self.missing_pods() if pod.startswith(roles)] if roles else []

    def _check(self, plan: Mapping[str, ResultFile]) -> None:
        """Raise SpecError if a file would leave the target, or replace one with other contents."""
        root = self.target.resolve()
        taken = []
        for name in (STAGING, *plan):
            if not (root / name).resolve().is_relative_to(root) or name.startswith(f"{STAGING}/"):
                raise SpecError([f"{self.target / name}: leads outside {self.target}; choose another folder with -o"])
        for name, file in plan.items():
            path = root / name
            if name in self._present or not os.path.lexists(path):
                continue
            if path.is_file() and path.stat().st_size == file.size and sha256(path) == file.sha256:
                self._present.add(name)
            elif not self._overwrite:
                taken.append(name)
        if taken:
            names = ", ".join(taken[:NAMES_SHOWN]) + (", ..." if len(taken) > NAMES_SHOWN else "")
            raise SpecError([f"{self.target}: already has a different {names}; choose another -o, or pass --overwrite"])

    def _receive(self, store: Storage, folder: str, files: Mapping[str, ResultFile]) -> None:
        self._needed += sum(file.size for file in files.values())
        with tempfile.TemporaryFile() as request:
            request.write(json_text.dumps({path: file.size for path, file in files.items()}).encode())
            request.seek(0)
            pieces = _Pieces(store.stream("read-results", folder, source=request))
            for path, file in files.items():
                partial = self._staging / "partial"
                partial.unlink(missing_ok=True)
                digest = hashlib.sha256()
                with partial.open("xb") as output:
                    for piece in pieces.take(file.size):
                        digest.update(piece)
                        output.write(piece)
                        self._received += len(piece)
                        self._on_progress(self._received, self._needed)
                if digest.hexdigest() != file.sha256:
                    where = "/".join(filter(None, (store.url, folder, path)))
                    raise SpecError([f"{where}: was cut off, or changed after the training saved it; try again"])
                partial.replace(self._staging / file.sha256)
            pieces.end()

    def _merged_weights(self) -> list[ResultFile] | None:
        """Join the parts of the weights, if all have arrived. Return None if they do not fit together."""
        parts = [file for index in self.indexes.values() for file in index.files if _is_part(file)]
        if not parts or self.missing_parts():
            return []
        from paceline.model import merged_weights

        folder = self._staging / MERGE
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for file in parts:
            _link_or_copy(self._staging / file.sha256, folder / Path(file.name).name)
        try:
            merged_weights.merge(folder)
        except (ValueError, KeyError, FileNotFoundError):
            return None
        merged = []
        for path in (path for pattern in weight_files.WHOLE for path in sorted(folder.glob(pattern))):
            merged.append(ResultFile(kind="weights", name=path.name, size=path.stat().st_size, sha256=sha256(path)))
            path.replace(self._staging / merged[-1].sha256)
        return merged

    def _unwritable(self, error: OSError) -> SpecError:
        where = error.filename2 or error.filename or self.target
        return SpecError([f"{where}: cannot be written: {error.strerror}; fix that, or choose another folder with -o"])


class _Pieces:
    """A stream of bytes that is read in portions of given lengths."""

    def __init__(self, stream: Iterator[bytes]) -> None:
        self._stream = stream
        self._rest = memoryview(b"")

    def take(self, size: int) -> Iterator[memoryview]:
        """Yield the next `size` bytes, or fewer if the stream ends."""
        while size and (available := self._rest or memoryview(next(self._stream, b""))):
            piece = available[:size]
            self._rest = available[size:]
            size -= len(piece)
            yield piece

    def end(self) -> None:
        """Read to the end, so that the stream's source can finish."""
        for _ in self._stream:
            pass


def _link_or_copy(source: Path, target: Path) -> None:
    """Give a file a second name, without using more disk space where the file system allows that."""
    target.unlink(missing_ok=True)
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def _is_part(file: ResultFile) -> bool:
    """Return True for a file that holds or describes one process's part of the weights."""
    return file.kind == "weights" and not any(fnmatch(file.name, pattern) for pattern in weight_files.WHOLE)


def _plan(indexes: Mapping[str, Index], merged: list[ResultFile] | None = None) -> dict[str, ResultFile]:
    """Return the file for each name in the target."""
    pods = sorted(indexes, key=lambda pod: (len(pod), pod))
    owned = [(pod, file) for pod in pods for file in indexes[pod].files if file.kind == "files"]
    weights = [file for pod in pods for file in indexes[pod].files if file.kind == "weights" and not _is_part(file)]
    plan: dict[str, ResultFile] = {}
    for owner, file in (*owned, *((WEIGHTS, file) for file in (*weights, *(merged or ())))):
        name = file.name
        while plan.setdefault(name, file).sha256 != file.sha256:
            name = f"{owner}/{name}"
    return plan
