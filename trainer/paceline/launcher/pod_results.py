"""Save a pod's results once its processes have succeeded: their final weights, and the files that the script wrote."""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

from paceline.files.credentials import CREDENTIALS
from paceline.launcher import result_files, submitted_code
from paceline.launcher.result_files import Index
from paceline.model import weight_files
from paceline.telemetry import failure
from paceline.terminal import script_warnings
from paceline.terminal.text import size_text
from paceline_core import results_policy
from paceline_core.errors import PacelineError, ResultsNotSaved
from paceline_core.launch import Launch, Role

WAITING = "paceline: waiting for the client to fetch the results"  # The client looks for this line.
CACHES = ("__pycache__", ".cache")  # In an image's home folder, the second also holds tokens.
POLL_SECONDS = 0.2
NAMES_SHOWN = 5
Source = tuple[Literal["files", "weights"], str, Path]  # A result's kind, its name, and its file in this pod.


class PodResults:
    """The results of one pod. Create it before the script starts, because it notes which files exist.

    `folder` is the script's working directory, or None if its files are no results.
    """

    def __init__(self, launch: Launch, location: str, folder: Path | None) -> None:
        self._launch = launch
        self._location = location
        self.is_held = not results_policy.is_stored(location)  # They stay in the pod until the client fetches them.
        self._folder = folder
        self._before = {source: _version(source[2]) for source in (*self._weights(), *self._files())}

    def save(self, was_terminated: bool = False) -> int:
        """Save the results, and return the pod's exit code."""
        launch = self._launch
        if was_terminated and launch.role is Role.WORKER:  # Some scripts exit with 0 when they are interrupted.
            return 0 if self.is_held else 128 + signal.SIGTERM
        try:
            sources = self._fitting(self._written())
            if self.is_held and not sources:
                return 0
            size = sum(source.stat().st_size for _, _, source in sources)
            if sources:  # The script's last line may be unfinished.
                _say(f"\npaceline: saving the results ({len(sources):,} files, {size_text(size)})")
            files = tuple(result_files.store(self._location, launch.name, *source) for source in sources)
            servers = 0 if launch.spec.ring else launch.spec.server.replicas
            index = Index(workers=launch.spec.workers.replicas, servers=servers, files=files)
            result_files.commit(self._location, launch.name, index)
        except (PacelineError, OSError) as error:
            problem = ResultsNotSaved(f"the script succeeded, but its results could not be saved: {error}")
            failure.write(problem, launch.termination_log)
            _say(f"paceline: {problem}")
            return 1
        return 0

    def hold(self, is_terminating: Callable[[], bool]) -> None:
        """Without storage, wait until the client removes the index. It touches that file to extend the wait."""
        index = Path(self._location, result_files.index_name(self._launch.name))
        if not (self.is_held and index.exists()):
            return
        _say(WAITING)
        with suppress(FileNotFoundError):
            while not is_terminating() and time.time() - index.stat().st_mtime < results_policy.HOLD_SECONDS:
                time.sleep(POLL_SECONDS)
            _warn("no client fetched the results, so they are lost; submit with --storage to keep them")

    def _weights(self) -> Iterator[Source]:
        launch = self._launch
        folder = launch.output or launch.weights
        if launch.role is Role.WORKER:
            processes = launch.spec.workers.processes
            ranks = range(launch.ordinal * processes, (launch.ordinal + 1) * processes)
            patterns = weight_files.of_workers(ranks) if launch.spec.ring else ()
        else:
            patterns = weight_files.of_server(launch.ordinal)
        for pattern in patterns:
            yield from (("weights", path.name, path) for path in (sorted(Path(folder).glob(pattern)) if folder else ()))

    def _files(self) -> Iterator[Source]:
        """Yield the files that a worker would lose with its pod."""
        if self._folder is None:
            return
        for parent, folders, names in os.walk(self._folder):
            folders[:] = [name for name in folders if name not in CACHES and not os.path.ismount(Path(parent, name))]
            paths = (Path(parent, name) for name in names)
            yield from (("files", path.relative_to(self._folder).as_posix(), path) for path in paths)

    def _written(self) -> list[Source]:
        """Return the weights and files that are new or have changed."""
        sources = []
        left_out = []
        for source in sorted((*self._weights(), *self._files())):
            _, name, path = source
            if _version(path) in (None, self._before.get(source)):
                continue
            if name.isprintable() and not path.is_symlink() and not CREDENTIALS.match_file(name):
                sources.append(source)
            else:
                left_out.append(name)
        if left_out:
            _warn(f"credentials, links and files with unprintable names are not among the results: {_listed(left_out)}")
        return sources

    def _fitting(self, sources: list[Source]) -> list[Source]:
        """Return the files that fit the limit without storage: the script's before the weights, newest first."""
        if not self.is_held:
            return sources
        room = results_policy.HELD_BYTES
        kept = []
        too_large = []
        for source in sorted(sources, key=lambda source: (source[0], -source[2].stat().st_mtime_ns)):
            size = source[2].stat().st_size
            if size <= room:
                room -= size
                kept.append(source)
            else:
                too_large.append(source[1])
        if too_large:
            limit = f"without --storage, each pod returns at most {size_text(results_policy.HELD_BYTES)}"
            _warn(f"{limit}, so these results are lost: {_listed(too_large)}")
        return kept


def of_pod(launch: Launch) -> PodResults | None:
    """Return the results of the pod with this launch, or None if it has none to keep."""
    if launch.results is None or launch.role is Role.COORDINATOR:
        return None
    folder = Path.cwd()
    mount = next(parent for parent in (folder, *folder.parents) if parent.is_mount())
    is_own = mount in (Path("/"), Path(submitted_code.FOLDER).resolve())
    if launch.role is Role.WORKER and not is_own and launch.ordinal == 0:
        _say(f"paceline: the working directory is on the volume at {mount}, so its files are not among the results")
    return PodResults(launch, launch.results, folder if launch.role is Role.WORKER and is_own else None)


def _version(path: Path) -> tuple[int, int] | None:
    """Return a file's size and change time, or None if it is no file."""
    with suppress(OSError):
        if path.is_file():
            status = path.lstat()
            return status.st_size, status.st_ctime_ns
    return None


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more


def _warn(text: str) -> None:
    _say(script_warnings.PREFIX + text)


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
