"""One pod's part of the stored results: its files and its index. `result_files` describes the layout."""

import secrets
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice

from msgspec.structs import replace

from paceline import storage
from paceline.launcher import result_files
from paceline.launcher.pod.pod_messages import warn_about
from paceline.launcher.result_files import Index, ResultFile, State
from paceline.storage import Pieces
from paceline_core.errors import PacelineError
from paceline_core.launch import Launch, Role

THREADS = 8  # For small files, whose transfers mostly wait.
BATCH_FILES = 256
Listed = tuple[str, ResultFile]  # A file, after the pod that lists it.


class Superseded(PacelineError):
    """A newer pod with the same name has started, as after a forced deletion."""


class PodArchive:
    """The stored results of one pod in one attempt. After `open` and `begin`, change its dicts and `commit`.

    Nothing that the stored index lists is changed or removed before the next commit, so a pod may die at any time.
    Methods raise OSError or a PacelineError.
    """

    def __init__(self, launch: Launch, location: str) -> None:
        root, _, self._uid = location.rpartition("/")
        self._store = storage.of(root)
        self._launch = launch
        self._folder = f"{self._uid}/{launch.name}"
        self._token = secrets.token_hex(16).encode()
        self._paths = set[str]()  # All that may exist in the pod's folder.
        self.index = empty_index(launch)  # Without its files.
        self.files: dict[str, ResultFile] = {}
        self.weights: dict[str, ResultFile] = {}

    def open(self, resumes: bool) -> tuple[str, dict[str, Listed]]:
        """Take over from the predecessor. Return the run's ID, and the files that a worker starts with.

        All pods of an attempt get the same files: those of the latest attempt that wrote each name, and then those of
        the lowest ordinal. A replacement within an attempt also gets what its predecessor wrote since.
        """
        launch = self._launch
        self._store.write(f"{self._folder}.writer", self._token)  # This also tests the write access.
        earlier = result_files.begin_run(self._store, self._uid, resumes).earlier
        merged: dict[str, Listed] = {}
        for pod, index in result_files.indexes(self._store, self._uid):
            is_current = index.training_id == launch.training_id
            attempt = max(self.index.attempt, index.attempt + (not is_current))
            self.index = replace(self.index, attempt=attempt, starts_clean=self.index.starts_clean | index.starts_clean)
            if pod == launch.name:
                self._continue(index, is_current)
            for file in index.written if launch.role is Role.WORKER else ():
                is_too_new = is_current and pod != launch.name and file.attempt == index.attempt
                is_restored = not (file.is_set_aside or is_too_new)
                if is_restored and (file.name not in merged or _rank(file) > _rank(merged[file.name][1])):
                    merged[file.name] = pod, file
        self._give_way(merged)
        return (earlier[-1] if earlier else self._uid).replace("-", ""), {} if self.index.starts_clean else merged

    def begin(self) -> None:
        """Record that the script starts, and remove what a predecessor had uploaded but not listed."""
        self._paths = set(self._store.walk(self._folder))
        self.commit(State.RUNNING)

    def pieces(self, pod: str, file: ResultFile) -> Iterator[bytes]:
        """Yield a file of any pod. Raises FileNotFoundError if it is missing or has another size."""
        return self._store.pieces(file.path(self._uid, pod), file.size)

    def put(self, usual: str, pieces: Pieces, size: int) -> str:
        """Store contents at their usual path and return "", or else return the path that they got. Thread-safe."""
        if usual not in self._paths:
            try:
                self._put(usual, pieces, size)
                return ""
            except (FileExistsError, IsADirectoryError, NotADirectoryError):
                pass  # The script has replaced a file with a folder, or the reverse.
        path = f"versions/{secrets.token_hex(8)}"
        self._put(path, pieces, size)
        return path

    def check_current(self) -> None:
        """Raise Superseded if another pod has taken over."""
        if self._store.read(f"{self._folder}.writer") not in (self._token, None):
            raise Superseded(f"a newer {self._launch.name} has started")

    def commit(self, state: State) -> None:
        """Write the index, and then remove the stored files that it does not list."""
        self.check_current()
        files = tuple(file for file in (*self.files.values(), *self.weights.values()) if file.has_contents)
        others = tuple(file for file in self.files.values() if not file.has_contents)
        is_settled = state is State.SUCCEEDED and not any(file.stored_as or file.uid for file in files)
        self.index = replace(self.index, format=1 if is_settled else 2, state=state, time=int(time.time()))
        pieces = partial(result_files.index_pieces, replace(self.index, files=files, others=others))
        self._store.put(f"{self._folder}.json", pieces, sum(map(len, pieces())))
        unlisted = self._paths.difference(file.own_path for file in files if not file.uid)
        self._store.remove([f"{self._folder}/{path}" for path in unlisted])
        self._paths -= unlisted

    def mark_latest(self) -> None:
        """Make these the results that a download by URL finds, and that a later training resumes."""
        self._store.write(result_files.LATEST, self._uid.encode())

    def settle(self) -> None:
        """Give all committed files their usual paths, where programs that read the storage expect them."""
        for listed in (self.files, self.weights):
            moved = iter([file for file in listed.values() if file.stored_as or file.uid])
            while batch := list(islice(moved, BATCH_FILES)):
                with ThreadPoolExecutor(THREADS) as threads:
                    copied = list(threads.map(self._copy, batch))
                for file, is_copied in zip(batch, copied, strict=True):
                    pieces = partial(self.pieces, self._launch.name, file)
                    path = "" if is_copied else self.put(f"{file.kind}/{file.name}", pieces, file.size)
                    listed[file.name] = replace(file, uid="", stored_as=path)
        self.commit(self.index.state)

    def _copy(self, file: ResultFile) -> bool:
        usual = f"{file.kind}/{file.name}"
        source = file.path(self._uid, self._launch.name)
        if usual in self._paths or not self._store.copy(source, f"{self._folder}/{usual}"):
            return False
        self._paths.add(usual)
        return True

    def _put(self, path: str, pieces: Pieces, size: int) -> None:
        self._store.put(f"{self._folder}/{path}", pieces, size)
        self._paths.add(path)

    def _continue(self, index: Index, is_current: bool) -> None:
        """Adopt the predecessor's index. Weights belong to one attempt."""
        self.files = {file.name: file for file in index.written}
        self.weights = {file.name: file for file in index.files if file.kind == "weights" and is_current}
        was_lost = index.state is State.RUNNING and self._launch.role is Role.WORKER
        self.index = replace(self.index, has_gap=index.has_gap or was_lost)

    def _give_way(self, merged: dict[str, Listed]) -> None:
        """Drop the files that a later attempt has replaced, and set aside those that lose to another pod's."""
        pod = self._launch.name
        set_aside = []
        for name, (owner, chosen) in merged.items():
            own = self.files.get(name)
            if own is None or owner == pod:
                continue
            del self.files[name]
            if own.has_contents and own.attempt == chosen.attempt and own.sha256 != chosen.sha256:
                aside = f"{pod}/attempt-{own.attempt}/{name}"
                self.files[aside] = replace(own, name=aside, stored_as=own.own_path, is_set_aside=True)
                set_aside.append(aside)
        warn_about("all pods restart with the first one's version of a file; the others' are kept as", set_aside)


def empty_index(launch: Launch) -> Index:
    """Return the index of a pod without results."""
    servers = 0 if launch.spec.ring else launch.spec.server.replicas
    return Index(workers=launch.spec.workers.replicas, servers=servers, files=(), training_id=launch.training_id)


def _rank(file: ResultFile) -> tuple[int, bool]:
    return file.attempt, file.kind != "deleted"
