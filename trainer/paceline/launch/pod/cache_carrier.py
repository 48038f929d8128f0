"""Carry the caches of `torch.compile` and Triton to a training's new pods, so that those need not compile again.

One daemon thread does all of it, and nothing ever waits for that thread. In each worker's pod it first restores the
stored files, while the command is still importing torch. A file that arrives too late is compiled as usual. In
worker-0 it then uploads new files for as long as the pod lives, because a lost node gives no warning. The other pods
usually compile the same code, and upload nothing.

Paceline sets no variable for this, and only uses the compilers' default folders. So a command or a script that chooses
another folder is left alone.

The caches are code, so a pod unpacks only pieces that are signed with the training's key, which is not in the storage.
"""

import hmac
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TypeVar

from paceline.base import storage
from paceline.base.files import mounts
from paceline.base.storage import Store
from paceline.base.terminal.standard_streams import say
from paceline.launch._torch import compiler_caches
from paceline.launch.processes.signals import start_without_signals
from paceline.launch.record import cache_pieces
from paceline.launch.record.cache_pieces import CacheFile, CachePieces
from paceline.launch.results.unfinished_files import TICK_NANOSECONDS
from paceline_core.errors import StoreRefused, StoreUnreachable
from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.launch import ProcessSettings, Role
from paceline_core.manifest.record_policy import RecordSettings

MAX_PAUSE_INTERVALS = 20  # The pause after a failed request doubles up to this.
T = TypeVar("T")


class CacheCarrier:
    """The carrier of one pod's caches. `location` is the record's folder, and `interval` the pause between scans."""

    def __init__(self, location: str, environment: Mapping[str, str], interval: float, uploads: bool) -> None:
        self._location = location
        self._environment = environment
        self._key = environment[signatures.KEY_VARIABLE]
        self._interval = interval
        self._uploads = uploads
        self._began = time.time_ns() - TICK_NANOSECONDS
        self._closed = threading.Event()
        self._has_warned = False

    def start(self) -> None:
        """Begin to restore and upload in the background."""
        start_without_signals(threading.Thread(target=self.run, name="compiler-caches", daemon=True))

    def close(self) -> None:
        """Start no further request. This does not wait for the current one."""
        self._closed.set()

    def run(self) -> None:
        """Restore the caches and, in the pod that uploads, store their new files until it closes. Raises nothing."""
        try:
            if folders := self._folders():
                pieces = CachePieces(folders, self._began)
                url = f"{self._location}/{cache_pieces.FOLDER}/{compiler_caches.processor()}"
                store = self._retried(partial(storage.of, url, timeout=0))
                self._restore(store, pieces)
                if self._uploads:
                    self._upload_until_closed(store, pieces)
        except _Closed:
            pass
        except Exception as error:  # The training only loses time without its caches.
            self._warn(f"the compiler caches are not kept for new pods: {error}")

    def _folders(self) -> dict[str, Path]:
        """Return the default folders that end with the pod. One on a volume lasts, and may hold other jobs' files."""
        folders = compiler_caches.default_folders(self._environment)
        return {compiler: path for compiler, path in folders.items() if mounts.volume_of(path.resolve()) is None}

    def _restore(self, store: Store, pieces: CachePieces) -> None:
        sizes = self._retried(partial(store.sizes, ""))
        count = 0
        for name in sorted(filter(cache_pieces.PIECE.fullmatch, sizes)):
            try:
                data = self._retried(partial(store.read, name, cache_pieces.PIECE_BYTES))
                count += pieces.unpack(self._verified(data)) if data is not None else 0
            except _Closed:
                raise
            except Exception as error:
                self._warn(f"a part of the compiler caches is compiled again, because {name} is not usable: {error}")
        if count:
            say(f"paceline: restored {count:,} files of the compiler caches")

    def _upload_until_closed(self, store: Store, pieces: CachePieces) -> None:
        before: set[CacheFile] = set()
        while not self._closed.wait(self._interval):
            files = pieces.new_files()
            for name, data in pieces.pack(files & before):  # A file that has just changed may be unfinished.
                self._retried(partial(store.write, name, self._signature(data) + data))
            before = files
            if pieces.has_left_out:
                self._warn(
                    "new pods get only a part of the compiler caches, because the limit is "
                    f"{cache_pieces.LIMIT_BYTES >> 20} MiB in all and {cache_pieces.FILE_BYTES >> 20} MiB for one "
                    "file; to keep more, set TORCHINDUCTOR_CACHE_DIR and TRITON_CACHE_DIR to folders on a volume"
                )

    def _signature(self, piece: bytes) -> bytes:
        return signatures.sign(self._key, f"caches {compiler_caches.processor()}", piece).encode()

    def _verified(self, stored: bytes) -> bytes:
        """Return a stored piece without its signature. Raises ValueError unless this training has signed it."""
        piece = stored[signatures.LENGTH :]
        if not hmac.compare_digest(stored[: signatures.LENGTH], self._signature(piece)):
            raise ValueError("it is damaged, or this training has not signed it")
        return piece

    def _retried(self, request: Callable[[], T]) -> T:
        """Repeat a request until it succeeds. The recorder already reports that this storage fails."""
        intervals = 1
        while not self._closed.is_set():
            try:
                return request()
            except (OSError, StoreRefused, StoreUnreachable):
                self._closed.wait(intervals * self._interval)
                intervals = min(2 * intervals, MAX_PAUSE_INTERVALS)
        raise _Closed

    def _warn(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            say(f"paceline: {message}")


class _Closed(Exception):
    """The pod is exiting."""


def of_pod(launch: ProcessSettings, settings: RecordSettings, environment: Mapping[str, str]) -> CacheCarrier | None:
    """Return the carrier of a pod that writes a record, or None if it needs none.

    The caches quote the script's source, so they are stored only where logs are. Without the training's key, they
    cannot be trusted.
    """
    if launch.role is not Role.WORKER or not settings.logs or not environment.get(signatures.KEY_VARIABLE):
        return None
    return CacheCarrier(settings.location, environment, launch.timeouts.record_interval, uploads=launch.ordinal == 0)
