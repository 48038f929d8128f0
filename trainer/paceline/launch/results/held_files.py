"""Offer a pod's files to the client, which fetches them through the API server."""

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from paceline.base.files import private_writing
from paceline.base.terminal.standard_streams import say
from paceline.base.terminal.text import size_text
from paceline.launch.results import result_files
from paceline.launch.results.pod_messages import warn_about
from paceline.launch.results.result_files import Index, Kind, ResultFile
from paceline.training.checkpoint.manifest import sha256
from paceline_core.manifest import results_policy

WAITING = "paceline: waiting for the client to fetch the results"  # The client looks for this line.
POLL_SECONDS = 0.2
Source = tuple[Kind, str]  # A result's kind and name.


class HeldFiles:
    """The results that one pod keeps in `location` for the client to fetch.

    They consist of an index, and of symbolic links to the folders that hold each kind of result.

    The client touches the index to extend the wait, and removes it once it has the files.
    """

    def __init__(self, location: Path, pod: str, folders: Mapping[Kind, Path]) -> None:
        self._links = location / pod
        self._index = location / result_files.index_name(pod)
        self._folders = folders
        self._offered_at = 0.0

    def fitting(self, sources: Iterable[Source]) -> tuple[list[Source], bool]:
        """Select the results that fit the size limit, weights first and then the newest files.

        Return them, and True if nothing was left out.
        """
        room = results_policy.HELD_BYTES
        statuses = {(kind, name): (self._folders[kind] / name).lstat() for kind, name in sources}
        kept = []
        too_large = []
        for source in sorted(statuses, key=lambda source: (source[0] != "weights", -statuses[source].st_mtime_ns)):
            if statuses[source].st_size <= room:
                room -= statuses[source].st_size
                kept.append(source)
            else:
                too_large.append(source[1])
        limit = f"without --storage, each pod returns at most {size_text(results_policy.HELD_BYTES)}"
        warn_about(f"{limit}, so these results are lost", too_large)
        return kept, not too_large

    def offer(self, index: Index, sources: Iterable[Source]) -> None:
        """Publish an index of these files, and print the log line that the client waits for. Raises OSError."""
        paths = ((kind, name, self._folders[kind] / name) for kind, name in sources)
        files = tuple(
            ResultFile(kind, name, path.stat().st_size, sha256(path), index.attempt)
            for kind, name, path in paths
            if path.is_file() and not path.is_symlink()
        )
        self._links.mkdir(parents=True, exist_ok=True)
        for kind, folder in self._folders.items():
            with suppress(FileExistsError):
                (self._links / kind).symlink_to(folder)
        # A client may touch or remove the index as soon as it has its name, so its time is read before that.
        draft = self._index.with_suffix(".draft")
        private_writing.replace(draft, result_files.encode(replace(index, files=files, time=int(time.time()))))
        self._offered_at = draft.stat().st_mtime
        draft.replace(self._index)
        say(f"\n{WAITING}")  # The script's last line may be unfinished.

    def wait(self, seconds: float, is_interrupted: Callable[[], bool]) -> bool:
        """Wait up to `seconds` for a client to start downloading, and then for it to finish.

        Return True if the client has fetched the files.
        """
        with suppress(FileNotFoundError):
            while not is_interrupted():
                touched_at = self._index.stat().st_mtime
                limit = seconds if touched_at == self._offered_at else results_policy.HOLD_SECONDS
                if time.time() >= touched_at + limit:
                    break
                time.sleep(POLL_SECONDS)
        return not self._index.exists()

    def withdraw(self) -> None:
        """Remove the index, so that no client tries to fetch the files."""
        self._index.unlink(missing_ok=True)
