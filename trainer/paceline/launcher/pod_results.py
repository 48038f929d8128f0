"""Save a pod's results once its processes have succeeded: their final weights, and the files that the script wrote."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal

from paceline.launcher import result_files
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
Kind = Literal["files", "weights"]


class PodResults:
    """The results of one pod. Create it before the script starts, because it notes which files exist."""

    def __init__(self, launch: Launch, location: str, folder: Path) -> None:
        self._launch = launch
        self._location = location
        self._is_held = not results_policy.is_stored(location)
        self._folder = folder
        self._before = self._versions()

    def save(self) -> int:
        """Save the results, and return the pod's exit code."""
        launch = self._launch
        try:
            sources = self._fitting([*self._weights(), *self._written()])
            if self._is_held and not sources:
                return 0
            size = sum(source.stat().st_size for _, _, source in sources)
            if sources:
                _say(f"paceline: saving the results ({len(sources):,} files, {size_text(size)})")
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
        """Without storage, wait until the client removes the index. It touches that file while it downloads."""
        index = Path(self._location, result_files.index_name(self._launch.name))
        if not (self._is_held and index.exists()):
            return
        _say(WAITING)
        with suppress(FileNotFoundError):
            while not is_terminating() and time.time() - index.stat().st_mtime < results_policy.HOLD_SECONDS:
                time.sleep(POLL_SECONDS)
            _warn("no client fetched the results, so they are lost; submit with --storage to keep them")

    def _weights(self) -> Iterator[tuple[Kind, str, Path]]:
        launch = self._launch
        folder = launch.output or launch.weights
        if launch.role is Role.WORKER:
            patterns = weight_files.WHOLE if launch.spec.ring else ()
        else:
            patterns = weight_files.of_server(launch.ordinal)
        for pattern in patterns:
            yield from (("weights", path.name, path) for path in (sorted(Path(folder).glob(pattern)) if folder else ()))

    def _written(self) -> Iterator[tuple[Kind, str, Path]]:
        changed = sorted(name for name, version in self._versions().items() if self._before.get(name) != version)
        odd = {name for name in changed if not name.isprintable() or (self._folder / name).is_symlink()}
        if odd:
            _warn(f"links and files with unprintable names are not among the results: {_listed(sorted(odd))}")
        yield from (("files", name, self._folder / name) for name in changed if name not in odd)

    def _fitting(self, sources: list[tuple[Kind, str, Path]]) -> list[tuple[Kind, str, Path]]:
        """Return the files that fit the limit without storage: the script's before the weights, newest first."""
        if not self._is_held:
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

    def _versions(self) -> dict[str, tuple[int, int]]:
        """Return the size and change time of each file that a worker would lose with its pod, by relative path."""
        versions = {}
        for parent, folders, names in os.walk(self._folder) if self._launch.role is Role.WORKER else ():
            folders[:] = [name for name in folders if name not in CACHES and not os.path.ismount(Path(parent, name))]
            for path in (Path(parent, name) for name in names):
                with suppress(OSError):
                    if path.is_file():
                        status = path.lstat()
                        versions[path.relative_to(self._folder).as_posix()] = status.st_size, status.st_ctime_ns
        return versions


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(map(repr, names[:NAMES_SHOWN])) + more


def _warn(text: str) -> None:
    _say(script_warnings.PREFIX + text)


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
