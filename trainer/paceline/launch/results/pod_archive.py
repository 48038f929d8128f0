"""One pod's part of the stored results: its files and its index. `result_files` describes the layout."""

import math
import secrets
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain, islice

from msgspec.structs import replace

from paceline.base import storage
from paceline.base.storage import Pieces
from paceline.base.storage.fence import Fence
from paceline.launch.results import restorable_files, result_files
from paceline.launch.results.file_history import FileHistory, Pass
from paceline.launch.results.pod_messages import warn_about
from paceline.launch.results.result_files import EARLIER, ROUNDS, Index, Listed, PodState, ResultFile
from paceline_core.lifecycle.launch import ProcessSettings, Role

THREADS = 8  # For small files, whose transfers mostly wait.
BATCH_FILES = 256


class PodArchive:
    """The stored results of one pod in one attempt. Call `open` and `begin`, then update `history` and call `commit`.

    Nothing that the stored index lists is changed or removed before the next commit, so a pod may die at any time.
    Methods raise OSError or a PacelineError.
    """

    def __init__(self, launch: ProcessSettings, location: str) -> None:
        root, _, self._uid = location.rpartition("/")
        self._store = storage.of(root)
        self._launch = launch
        self._folder = f"{self._uid}/{launch.name}"
        self.fence = Fence(root, f"{self._folder}.writer", launch.name, launch)
        self._paths = set[str]()  # All that may exist in the pod's folder.
        self._committed: dict[str, Index] = {}  # The index that this pod has stored last, under its name.
        self.index = empty_index(launch)  # Without its files.
        self.history = FileHistory()
        self.weights: dict[str, ResultFile] = {}
        self.staged: dict[str, tuple[int, ResultFile]] = {}  # Uploads that are not listed yet, with their versions.

    def open(self, resumes: bool) -> tuple[str, dict[str, Listed]]:
        """Take over the stored results from the pod that this one replaces, if any.

        Return the UID of the oldest training that this one resumes (or its own UID), and the files to restore, by name.
        """
        launch = self._launch
        self.fence.poll()  # This claims it, which also tests the write access.
        self.fence.await_contest()
        earlier = result_files.begin_run(self._store, self._uid, resumes).earlier
        indexes = self.indexes()
        attempts = (each.attempt + (each.training_id != launch.training_id) for each in indexes.values())
        self.index = replace(
            self.index,
            attempt=max(attempts, default=0),
            cuts=restorable_files.cuts(indexes, launch.training_id),
            starts_clean=any(each.starts_clean for each in indexes.values()),
            refused=tuple(sorted({path for each in indexes.values() for path in each.refused})),
            refused_in=max((each.refused_in for each in indexes.values()), default=-1),
        )
        self.history = FileHistory(self.index.attempt)
        if launch.name in indexes:
            self._continue(indexes[launch.name])
        merged = restorable_files.restored(indexes, self.index, launch.name) if launch.role is Role.WORKER else {}
        self._give_way(merged)
        return (earlier[-1] if earlier else self._uid), merged

    def indexes(self) -> dict[str, Index]:
        """Read the index of every pod."""
        return dict(result_files.indexes(self._store, self._uid, self._committed))

    def begin(self) -> None:
        """Write an index in the state RUNNING, and delete uploads that an earlier pod never added to its index."""
        self._paths = set(self._store.walk(self._folder))
        self.commit(PodState.RUNNING)

    def pieces(self, pod: str, file: ResultFile) -> Iterator[bytes]:
        """Yield the contents of any pod's stored file in chunks.

        Raises FileNotFoundError if it is missing or has the wrong size.
        """
        return self._store.pieces(file.path(self._uid, pod), file.size)

    def put(self, usual: str, pieces: Pieces, size: int) -> str:
        """Upload contents to the path `usual` and return "".

        If that path is taken, upload them to a new path under versions/ and return that path. Thread-safe.
        """
        if usual not in self._paths:
            try:
                self._put(usual, pieces, size)
                return ""
            except (FileExistsError, IsADirectoryError, NotADirectoryError):
                pass  # The script has replaced a file with a folder, or the reverse.
        path = _version_path()
        self._put(path, pieces, size)
        return path

    def check_current(self) -> None:
        """Raise Superseded if another pod has taken over."""
        self.fence.poll()

    def next_round(self) -> int:
        """Return the round number for an upload pass that starts now: one more than any pod has finished.

        Rounds order the passes of different pods without comparing their clocks.
        """
        return 1 + max((number for number, _ in self._rounds()), default=0)

    def finish_round(self, number: int) -> float:
        """Record that this pod has finished the upload round `number`.

        Return the latest round that all other workers have finished, or infinity if there are no others.
        """
        if self.index.workers == 1:
            return math.inf
        pod = self._launch.name
        rounds = self._rounds()
        self.check_current()
        self._store.write(f"{self._uid}/{ROUNDS}/{pod}.{number}", b"")
        self._store.remove([f"{self._uid}/{ROUNDS}/{pod}.{old}" for old, owner in rounds if owner == pod])
        finished = {owner: newest for newest, owner in rounds}
        return min(finished.get(other, 0) for other in self.index.pods[: self.index.workers] if other != pod)

    def commit(self, state: PodState, unfinished: Collection[str] | None = None) -> None:
        """Write the index, and then delete the stored files that are no longer needed.

        `unfinished` names the folders that are not completely uploaded yet. None keeps the previous list.
        """
        self.check_current()
        history = self.history
        history.prune(has_succeeded=False)
        files = tuple(file for file in (*history.files.values(), *self.weights.values()) if file.has_contents)
        others = tuple(file for file in history.files.values() if not file.has_contents)
        recent = tuple(tuple(each.changes) for each in history.passes if each.changes)
        is_settled = state is PodState.SUCCEEDED and not any(file.stored_as or file.uid for file in files)
        self.index = replace(
            self.index,
            format=1 if is_settled else 2,
            state=state,
            time=int(time.time()),
            unfinished=self.index.unfinished if unfinished is None else tuple(sorted(unfinished)),
        )
        index = replace(self.index, files=files, others=others, recent=recent)
        pieces = partial(result_files.index_pieces, index)
        self._store.put(f"{self._folder}.json", pieces, sum(map(len, pieces())))
        self._committed = {self._launch.name: index}
        needed = chain(history.versions(), self.weights.values(), (file for _, file in self.staged.values()))
        unlisted = self._paths.difference(file.own_path for file in needed if not file.uid)
        self._store.remove([f"{self._folder}/{path}" for path in unlisted])
        self._paths -= unlisted

    def mark_latest(self) -> None:
        """Mark this training as the latest, which a download by URL finds and a later training resumes."""
        self.check_current()
        self._store.write(result_files.LATEST, self._uid.encode())

    def settle(self) -> None:
        """Tidy the results after the script has succeeded.

        Delete temporary old versions, and copy each file to its usual path, such as files/NAME, where other programs
        can find it without the index.
        """
        history = self.history
        history.prune(has_succeeded=True)
        own = restorable_files.key(self._launch.name, self.index)
        if any(history.changes()) and own not in restorable_files.cuts(self.indexes()):
            history.passes.clear()  # Otherwise another pod is still storing its part of the last save.
        wanted = {f"files/{name}" for name, file in history.files.items() if file.stored_as or file.uid}
        in_the_way = {file.own_path: file for file in history.versions() if not file.uid and file.own_path in wanted}
        history.relocate({path: self._moved(file, _version_path()).own_path for path, file in in_the_way.items()})
        self.commit(PodState.SUCCEEDED)
        if self.index.format == 1:
            return
        for listed in (history.files, self.weights):
            moved = iter([file for file in listed.values() if file.stored_as or file.uid])
            while batch := list(islice(moved, BATCH_FILES)):
                # A large file may have to pass through this process, which buffers several of its parts.
                with ThreadPoolExecutor(1 if any(file.size > storage.PIECE for file in batch) else THREADS) as threads:
                    listed.update((file.name, file) for file in threads.map(self._moved, batch))
        self.commit(PodState.SUCCEEDED)

    def _moved(self, file: ResultFile, path: str = "") -> ResultFile:
        """Copy a stored file to `path`, or by default to its usual path, and return the updated entry."""
        target = path or f"{file.kind}/{file.name}"
        source = file.path(self._uid, self._launch.name)
        if target not in self._paths and self._store.copy(source, f"{self._folder}/{target}"):
            self._paths.add(target)
        else:
            path = self.put(target, partial(self.pieces, self._launch.name, file), file.size) or path
        return replace(file, uid="", stored_as=path)

    def _put(self, path: str, pieces: Pieces, size: int) -> None:
        if error := self.fence.error:  # The last poll must do, because there may be a million small files.
            raise error
        self._store.put(f"{self._folder}/{path}", pieces, size)
        self._paths.add(path)

    def _rounds(self) -> list[tuple[int, str]]:
        names = self._store.names(f"{self._uid}/{ROUNDS}") if self.index.workers > 1 else []
        parts = (name.rpartition(".") for name in names)
        return sorted((int(number), pod) for pod, _, number in parts if number.isdecimal())

    def _continue(self, index: Index) -> None:
        """Start from the index of the pod that this one replaces, rolling back an incompletely uploaded save.

        The weights and the recent changes are adopted only if that pod belonged to the same attempt.
        """
        cut = self.index.cuts.get(restorable_files.key(self._launch.name, index))
        history = self.history
        history.files = restorable_files.files_at(index, cut)
        undone = [file for file in index.written if file.has_contents and history.files.get(file.name) != file]
        for file in undone:
            history.keep(file, "-incomplete")
        text = (
            f"the last save was not stored whole, so these files are set aside in {EARLIER}{index.attempt}-incomplete"
        )
        warn_about(text, [file.name for file in undone])
        was_lost = index.state is PodState.RUNNING and self._launch.role is Role.WORKER
        if was_lost:
            history.keep_replaced(islice(chain.from_iterable(index.recent), cut))
        if index.training_id == self._launch.training_id:
            self.weights = {file.name: file for file in index.files if file.kind == "weights"}
            history.passes = [Pass(self.next_round() + 1, list(changes)) for changes in index.recent]
        self.index = replace(self.index, has_gap=index.has_gap or was_lost)

    def _give_way(self, merged: Mapping[str, Listed]) -> None:
        """Drop this pod's entries for files that the restart does not restore from this pod.

        If the contents differ from the restored ones, they are kept under another name.
        """
        pod = self._launch.name
        files = self.history.files
        rivals = []
        for name, own in list(files.items()):
            owner, chosen = merged.get(name, ("", None))
            if owner == pod or own.is_set_aside:
                continue
            del files[name]
            if not own.has_contents or (chosen is not None and own.sha256 == chosen.sha256):
                continue
            if chosen is None or own.attempt != chosen.attempt:
                self.history.keep(own, is_permanent=self.index.refuses(name))
            else:
                rivals.append(f"{pod}/attempt-{own.attempt}/{name}")
                files[rivals[-1]] = replace(own, name=rivals[-1], stored_as=own.own_path, is_set_aside=True)
        warn_about("all pods restart with the first one's version of a file; the others' are kept as", rivals)


def empty_index(launch: ProcessSettings) -> Index:
    """Return the index of a pod without results."""
    servers = 0 if launch.spec.ring else launch.spec.server.replicas
    return Index(workers=launch.spec.workers.replicas, servers=servers, files=(), training_id=launch.training_id)


def _version_path() -> str:
    return f"versions/{secrets.token_hex(8)}"
