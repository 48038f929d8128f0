"""Save a pod's last log lines, and the data of the training's report, beside the checkpoints.

`reports/sources/saved_reports.py` describes the files. Saving never fails a training, and never delays it for long.
"""

import os
import select
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO

from paceline.checkpoint.storage import lookup
from paceline.checkpoint.storage.checkpoint_folder import Folder
from paceline.checkpoint.storage.location import CheckpointLocation
from paceline.files import bounded_reading
from paceline.manifest.scripts import to_yaml
from paceline.reports.sources.run_folders import MANIFEST, STATUS
from paceline.reports.sources.saved_reports import FOLDER, LATEST
from paceline.telemetry import failure, json_text
from paceline.telemetry.server import step_log
from paceline_core.errors import PacelineError, StoreRefused
from paceline_core.launch import PREFIX, Launch, Role
from paceline_core.spec import API_VERSION, KIND

TAIL_BYTES = 64 << 10  # Per process.
INTERVAL_SECONDS = 300.0  # Between saves while the pod runs, in case its node is lost.
EXIT_SECONDS = 10.0  # The longest that the last save may take.
DRAIN_SECONDS = 1.0  # How long to wait for output to end: a process's orphans may keep its pipes open.


class PodReport:
    """The saved record of one pod. Its threads block all signals, which must interrupt the main thread's wait."""

    def __init__(self, launch: Launch, root: CheckpointLocation) -> None:
        self._launch = launch
        self._root = root.at_once().inside(FOLDER)
        self._attempt = self._root.inside(launch.training_id)
        self._is_first = launch.role is not Role.WORKER and launch.ordinal == 0
        # With parameter servers, workers need no access to the checkpoints, and often have none.
        self._is_optional = launch.role is Role.WORKER and not launch.spec.ring
        self._scratch: str | None = None
        if self._is_first and not launch.output:
            with suppress(OSError):  # Without a writable TMPDIR, the report has only logs.
                self._scratch = tempfile.mkdtemp(prefix="paceline-report-")
        self._tails: dict[str, bytearray] = {}
        self._readers: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._ending: dict[str, object] = {}
        self._has_ended = threading.Event()
        self._is_reachable = False
        self._saver = threading.Thread(target=self._save_until_exit, name="pod-report", daemon=True)

    @property
    def variables(self) -> dict[str, str]:
        """Return the variable that makes server 0 or the coordinator write its status and steps for the report."""
        return {PREFIX + "REPORT": self._scratch} if self._scratch else {}

    def capture(self, ordinal: int, stdout: IO[bytes] | None, stderr: IO[bytes] | None) -> None:
        """Pass a process's output on to the pod's, and keep its end."""
        tail = self._tails.setdefault(f"{self._launch.role}-{ordinal}", bytearray())
        for source, target in ((stdout, sys.stdout), (stderr, sys.stderr)):
            if source is not None:
                reader = threading.Thread(target=self._copy, args=(source, target.fileno(), tail), daemon=True)
                self._readers.append(reader)
                _start_without_signals(reader)

    def start(self) -> None:
        """Start saving, after the last call of `capture`."""
        _start_without_signals(self._saver)

    def close(self, code: int, terminated: bool) -> None:
        """Save for the last time, with the pod's exit code and whether it was asked to exit."""
        deadline = time.monotonic() + DRAIN_SECONDS
        for reader in self._readers:
            reader.join(max(0.0, deadline - time.monotonic()))
        self._ending = {"code": code, "terminated": terminated, **(self._failure(code) if code else {})}
        self._has_ended.set()
        # A worker that has not reached the store so far must not delay its replacement.
        self._saver.join(EXIT_SECONDS if self._is_reachable or not self._is_optional else DRAIN_SECONDS)
        if self._scratch:
            shutil.rmtree(self._scratch, ignore_errors=True)

    def _copy(self, source: IO[bytes], target: int, tail: bytearray) -> None:
        with source:
            while data := os.read(source.fileno(), bounded_reading.CHUNK):
                with self._lock:
                    tail += data
                    del tail[:-TAIL_BYTES]
                with suppress(OSError):  # Keep reading, or the process would block.
                    _write_all(target, data)

    def _failure(self, code: int) -> dict[str, object]:
        path = self._launch.termination_log
        recorded = (failure.read(Path(path)) if path else None) or {}
        message = f"{recorded['kind']}: {recorded['message']}" if recorded else f"exited with code {code}"
        details = {"replica": next(iter(self._tails)), "message": message, "traceback": recorded.get("traceback", "")}
        return {"failure": details, "victim": recorded.get("victim", False)}

    def _save_until_exit(self) -> None:
        while True:
            is_last = self._has_ended.is_set()
            try:
                self._save()
            except Exception as error:
                if self._is_optional and isinstance(error, StoreRefused):
                    return
                if is_last and not self._is_optional:
                    print(f"paceline: the report was not saved: {error}", file=sys.stderr, flush=True)
            if is_last:
                return
            self._has_ended.wait(INTERVAL_SECONDS)

    def _save(self) -> None:
        if self._is_optional and isinstance(self._root, Folder) and not self._root.path.is_dir():
            return  # The volume is not mounted here.
        with self._lock:
            logs = {name: tail.decode(errors="replace") for name, tail in self._tails.items()}
        ending = self._ending
        record = json_text.dumps({"logs": logs, **ending}).encode()
        _write(self._attempt, f"{self._launch.name}.json", record)
        if ending.get("code") and not ending["terminated"]:
            _write(self._attempt, f"{self._launch.name}.failed.json", record)
        if self._is_first:
            self._save_shared()
        self._is_reachable = True

    def _save_shared(self) -> None:
        launch = self._launch
        if not self._is_reachable:
            spec = launch.spec.model_dump(mode="json", by_alias=True, exclude_defaults=True)
            document = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": launch.training}, "spec": spec}
            _write(self._attempt, MANIFEST, to_yaml(document).encode())
            _write(self._root, LATEST, launch.training_id.encode())
        if (folder := launch.output or self._scratch) is None:
            return
        status = Path(folder, STATUS)
        steps = Path(folder, step_log.FILE)
        if self._has_ended.is_set() and status.is_file():
            _write(self._attempt, STATUS, status.read_bytes())
        if steps.is_file():
            _write(self._attempt, step_log.FILE, step_log.recent_rows(steps))


def of_pod(environment: Mapping[str, str]) -> PodReport | None:
    """Return the report of the pod with this environment, or None if its training has no `checkpoint.to`."""
    try:
        launch = Launch.from_environment(environment)
        root = lookup.root(launch) if launch else None
    except PacelineError:
        return None  # The pod's process reports the same error.
    return PodReport(launch, root) if launch and root else None


def _write(location: CheckpointLocation, name: str, data: bytes) -> None:
    location.write(name, lambda path: path.write_bytes(data))


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        select.select([], [descriptor], [])
        data = data[os.write(descriptor, data) :]


def _start_without_signals(thread: threading.Thread) -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
