"""Write a training's results into a local folder, without overwriting anything unasked or leaving that folder."""

import hashlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath

from pathspec import GitIgnoreSpec

from paceline.base import json_text
from paceline.client.storage import Storage
from paceline.launch.results.result_files import CHANGED, Index, PodState, ResultFile, pod_order
from paceline.training.checkpoint.manifest import sha256
from paceline.training.model import weight_files
from paceline_core.errors import SpecError
from paceline_core.manifest.results_policy import FOLDER

STAGING = ".paceline-download"  # In the target. It holds finished files by their hash, so a download can be resumed.
MERGE = "merge"  # In that folder.
WEIGHTS = "paceline"  # The folder for final weights whose name the script has used too.
NAMES_SHOWN = 3
OnProgress = Callable[[int, int], object]  # Called with the bytes received, and the bytes known to be needed.


class Download:
    """One download of a training's results. Call `fetch` for some pods at a time, and then `finish`.

    Both methods raise SpecError. If several pods wrote a file with the same name, only the latest attempt's copies are
    used. If those copies differ, the first worker's keeps the name and the others go to POD/NAME. Weights come only
    from the latest attempt. With `paths`, which are patterns from the top folder on, only those files are downloaded.
    """

    def __init__(
        self,
        target: Path,
        overwrite: bool = False,
        on_progress: OnProgress = lambda *_: None,
        paths: Sequence[str] = (),
    ) -> None:
        self.target = target
        try:
            patterns = {each: "*" if each == "." else f"/{PurePosixPath(each)}" for each in paths}
            self._wanted = {each: GitIgnoreSpec.from_lines([pattern]) for each, pattern in patterns.items()}
        except ValueError as error:
            raise SpecError([f"{error}; correct that pattern"]) from None
        self._wants_weights = any(map(self._is_wanted, weight_files.WHOLE))
        self.indexes: dict[str, Index] = {}  # Of the pods whose files have arrived.
        self.damaged: dict[str, str] = {}  # What is wrong with each file that did not arrive, by its SHA-256.
        self._staging = target / STAGING
        self._overwrite = overwrite
        self._on_progress = on_progress
        self._present: dict[str, str] = {}  # The SHA-256 of the names that already have the right contents.
        self._received = 0
        self._needed = 0

    def fetch(self, store: Storage, indexes: Mapping[str, Index], uid: str = "") -> None:
        """Download the files that `indexes` lists into the staging folder, skipping those that are already present.

        `store` is a pod, or the training's storage if `uid` is given.
        """
        try:
            plan = self._selected(_plan(self.indexes | dict(indexes)))
            self._check(plan)
            needed = {file.sha256 for name, file in plan.items() if self._present.get(name) != file.sha256}
            needed |= {
                file.sha256 for file in _weights(self.indexes | dict(indexes)) if _is_part(file) and self._wants_weights
            }
            missing = {
                file.sha256: (file.path(uid, pod), file)
                for pod, index in indexes.items()
                for file in index.files
                if file.sha256 in needed and not (self._staging / file.sha256).exists()
            }
            self._staging.mkdir(parents=True, exist_ok=True)
            (self._staging / ".gitignore").write_text("*\n")
            files = dict(missing.values())
            self._needed += sum(file.size for file in files.values())
            while files:
                self._receive(store, FOLDER if uid else "", files)
        except OSError as error:
            raise self._unwritable(error) from None
        self.indexes |= indexes

    def finish(self) -> list[Path]:
        """Move the staged files to their final names, and return their paths.

        If a file is damaged, SpecError is raised after the other files are in place.
        """
        if not self.indexes:
            return []
        try:
            merged = self._merged_weights() if self._wants_weights else []
            whole = _plan(self.indexes, merged or [])
            plan = self._selected(whole)
            self._check(plan)
            placed: dict[str, Path] = {}
            for name, file in plan.items():
                if self._present.get(name) == file.sha256 or file.sha256 in self.damaged:
                    continue
                staged = self._staging / file.sha256
                if file.sha256 in placed:
                    shutil.copyfile(placed[file.sha256], staged)
                (self.target / name).parent.mkdir(parents=True, exist_ok=True)
                placed[file.sha256] = staged.replace(self.target / name)
            if problems := list(self.damaged.values()):
                more = f" (and {len(problems) - 1:,} more)" if len(problems) > 1 else ""
                raise SpecError([f"{problems[0]}{more}; the other results are in {self.target}"])
            if merged is None:
                raise SpecError([f"the parts of the weights do not fit together; they are in {self._staging / MERGE}"])
            shutil.rmtree(self._staging)
        except OSError as error:
            raise self._unwritable(error) from None
        if unknown := [path for path, spec in self._wanted.items() if not any(spec.match_files(plan))]:
            names = ", ".join(sorted({"/".join(name.split("/")[:2]) for name in whole})[:20])
            raise SpecError([f"no result matches {unknown[0]}; give a path from the top folder, which has {names}"])
        return [self.target / name for name in plan]

    def has_part(self, pod: str) -> bool:
        """Return True if a part of the weights has been fetched from this pod."""
        return any(map(_is_part, self.indexes[pod].files))

    def missing_parts(self) -> list[str]:
        """Return the pods whose parts of the weights are missing: other servers, or a sharded model's workers."""
        latest = latest_attempt(self.indexes)
        roles = tuple({pod.rpartition("-")[0] for pod in latest if self.has_part(pod)})
        pods = next(iter(latest.values())).pods if roles else []
        done = {pod for pod, index in latest.items() if index.state is PodState.SUCCEEDED or self.has_part(pod)}
        return [pod for pod in pods if pod.startswith(roles) and pod not in done]

    def _is_wanted(self, name: str) -> bool:
        return not self._wanted or any(spec.match_file(name) for spec in self._wanted.values())

    def _selected(self, plan: Mapping[str, ResultFile]) -> dict[str, ResultFile]:
        return {name: file for name, file in plan.items() if self._is_wanted(name)}

    def _check(self, plan: Mapping[str, ResultFile]) -> None:
        """Raise SpecError if a file would leave the target, or replace one with other contents."""
        root = self.target.resolve()
        taken = []
        for name in (STAGING, *plan):
            if not (root / name).resolve().is_relative_to(root) or name.startswith(f"{STAGING}/"):
                raise SpecError([f"{self.target / name}: leads outside {self.target}; choose another folder with -o"])
        for name, file in plan.items():
            path = root / name
            if self._present.get(name) == file.sha256 or not os.path.lexists(path):
                continue
            if path.is_file() and path.stat().st_size == file.size and sha256(path) == file.sha256:
                self._present[name] = file.sha256
            elif not self._overwrite:
                taken.append(name)
        if taken:
            names = ", ".join(taken[:NAMES_SHOWN]) + (", ..." if len(taken) > NAMES_SHOWN else "")
            raise SpecError([f"{self.target}: already has a different {names}; choose another -o, or pass --overwrite"])

    def _receive(self, store: Storage, folder: str, files: dict[str, ResultFile]) -> None:
        """Download `files` into the staging folder, and remove each from the dict.

        A file that is missing or has changed is recorded as damaged and ends the request, so the remaining files stay
        in the dict.
        """
        with tempfile.TemporaryFile() as request:
            request.write(json_text.dumps({path: file.size for path, file in files.items() if file.size}).encode())
            request.seek(0)
            pieces = _Pieces(store.stream("read-results", folder, source=request))
            for path in list(files):
                file = files.pop(path)
                where = "/".join(filter(None, (store.url, folder, path)))
                try:
                    self._stage(pieces.take(file.size), file, where)
                    if not files:
                        pieces.end()
                except SpecError as error:
                    if CHANGED not in str(error):
                        raise
                    self.damaged[file.sha256] = str(error)
                    return

    def _stage(self, pieces: Iterator[memoryview], file: ResultFile, where: str) -> None:
        partial = self._staging / "partial"
        partial.unlink(missing_ok=True)
        digest = hashlib.sha256()
        with partial.open("xb") as output:
            for piece in pieces:
                digest.update(piece)
                output.write(piece)
                self._received += len(piece)
                self._on_progress(self._received, self._needed)
        if partial.stat().st_size < file.size:
            raise SpecError([f"{where}: was cut off; try again"])
        if digest.hexdigest() == file.sha256:
            partial.replace(self._staging / file.sha256)
        else:
            self.damaged[file.sha256] = f"{where}: {CHANGED}"

    def _merged_weights(self) -> list[ResultFile] | None:
        """Join the parts of the weights, if all have arrived. Return None if they do not fit together."""
        parts = [file for file in _weights(self.indexes) if _is_part(file)]
        if not parts or self.missing_parts() or any(file.sha256 in self.damaged for file in parts):
            return []
        from paceline.training.model import merged_weights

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
    """Hard-link `source` to `target`, or copy it if the file system does not support that."""
    target.unlink(missing_ok=True)
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)


def _is_part(file: ResultFile) -> bool:
    """Return True for a file that holds or describes one process's part of the weights."""
    return file.kind == "weights" and not any(fnmatch(file.name, pattern) for pattern in weight_files.WHOLE)


def latest_attempt(indexes: Mapping[str, Index]) -> dict[str, Index]:
    """Return the indexes that the latest attempt wrote, in the order of their pods."""
    latest = max((index.attempt for index in indexes.values()), default=0)
    return {pod: indexes[pod] for pod in sorted(indexes, key=pod_order) if indexes[pod].attempt == latest}


def _weights(indexes: Mapping[str, Index]) -> list[ResultFile]:
    return [file for index in latest_attempt(indexes).values() for file in index.files if file.kind == "weights"]


def _plan(indexes: Mapping[str, Index], merged: list[ResultFile] | None = None) -> dict[str, ResultFile]:
    """Return the file to download for each relative path in the target folder."""
    listed = [(pod, file) for pod in sorted(indexes, key=pod_order) for file in indexes[pod].written]
    attempts: dict[str, int] = {}
    for _, file in listed:
        attempts[file.name] = max(attempts.get(file.name, 0), file.attempt)
    owned = [(pod, file) for pod, file in listed if file.has_contents and file.attempt == attempts[file.name]]
    weights = [file for file in _weights(indexes) if not _is_part(file)]
    plan: dict[str, ResultFile] = {}
    for owner, file in (*owned, *((WEIGHTS, file) for file in (*weights, *(merged or ())))):
        name = file.name
        while plan.setdefault(name, file).sha256 != file.sha256:
            name = f"{owner}/{name}"
    return plan
