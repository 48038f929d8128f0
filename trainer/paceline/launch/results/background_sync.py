"""Decide when a pod stores its files while the script runs."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from paceline.launch.processes.signals import start_without_signals
from paceline.launch.results.unfinished_files import OpenFiles
from paceline.launch.results.upload_pass import BATCH_BYTES
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.location import step_of
from paceline_core.errors import PacelineError
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.manifest import results_policy

POLL_SECONDS = 0.2
CHECKPOINT_SECONDS = 3.0  # Between two looks for a checkpoint that is being saved.
IDLE_FACTOR = 100  # Watching the open files takes at most a hundredth of a CPU, and so does looking for saves.
EARLY_SHARE = 1 / 24  # Of the interval: the least pause before a pass that follows a save.
REST_FACTOR = 3  # Such passes take at most a quarter of the time.


class Source(Protocol):
    """The interface through which `BackgroundSync` uploads a pod's files."""

    def store_changes(self, most_bytes: float) -> bool:
        """Upload up to `most_bytes` of changed files. Return False if the call should be repeated soon."""

    def has_new_save(self) -> bool:
        """Return True if the script has created or rewritten a file, as opposed to appending to its logs."""

    def report(self) -> None:
        """Report how far the uploads lag behind the working directory. This is also called during an upload pass."""


class BackgroundSync:
    """The two background threads of one attempt: one uploads changes, and one watches open files and the backlog.

    An upload pass runs after the script saves a file, after each checkpoint, and at a fixed interval. On SIGTERM, small
    changes are uploaded at once. The rest wait for half of the grace period, so that a checkpoint can use the network.
    """

    def __init__(
        self, launch: ProcessSettings, open_files: OpenFiles, source: Source, is_terminating: Callable[[], bool]
    ) -> None:
        self._launch = launch
        self._open_files = open_files
        self._source = source
        self._is_terminating = is_terminating
        self._has_ended = threading.Event()
        self._threads = [threading.Thread(target=run, name="results", daemon=True) for run in (self._run, self._watch)]
        for thread in self._threads:
            start_without_signals(thread)

    def close(self) -> None:
        """Stop the threads, once a pass in progress has finished."""
        self._has_ended.set()
        for thread in self._threads:
            thread.join()

    def _watch(self) -> None:
        seconds = 0.0
        while not self._has_ended.wait(max(POLL_SECONDS, IDLE_FACTOR * seconds)):
            began = time.thread_time()
            self._open_files.poll()
            self._source.report()
            seconds = time.thread_time() - began

    def _run(self) -> None:
        interval = self._launch.timeouts.results_interval
        due = time.monotonic() + interval
        earliest = time.monotonic() + interval * EARLY_SHARE
        is_complete = True
        stored_step = 0
        awaited_step = 0
        while self._pause(min(interval, CHECKPOINT_SECONDS)):
            if awaited_step == stored_step:
                awaited_step = checkpoint_step(self._launch) or stored_step
            is_saving = awaited_step != stored_step
            began = time.monotonic()
            is_early = False
            if began > earliest and not is_saving:
                is_early = not is_complete or self._source.has_new_save()
                earliest = began + IDLE_FACTOR * (time.monotonic() - began)
            # A checkpoint that is being saved delays a pass by one interval at most, because it may have failed.
            if is_early or (is_saving and self._is_saved(awaited_step)) or began > due + is_saving * interval:
                is_complete = self._source.store_changes(math.inf)
                stored_step = awaited_step
                now = time.monotonic()
                due = now + interval
                earliest = now + max(interval * EARLY_SHARE, REST_FACTOR * (now - began))
        if not self._has_ended.is_set():
            self._source.store_changes(BATCH_BYTES)
        if not self._has_ended.wait(self._launch.grace / 2):
            self._source.store_changes(math.inf)

    def _pause(self, seconds: float) -> bool:
        """Wait for `seconds` and return True. Return False early if the processes end or the pod is terminating."""
        until = time.monotonic() + seconds
        while not (self._has_ended.wait(POLL_SECONDS) or self._is_terminating()):
            if time.monotonic() >= until:
                return True
        return False

    def _is_saved(self, step: int) -> bool:
        try:
            root = lookup.root(self._launch)
            return root is None or any(step_of(saved.name) >= step for saved in root.at_once().complete())
        except (PacelineError, OSError):  # With parameter servers, workers need no access to the checkpoints.
            return True


def checkpoint_step(launch: ProcessSettings) -> int:
    """Return the step of the last checkpoint that the pod's workers took part in, or 0."""
    with suppress(OSError, ValueError):
        return int(Path(launch.weights or "", results_policy.CHECKPOINT_NOTE).read_text())
    return 0
