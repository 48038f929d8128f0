"""Decide when a pod stores its files while the script runs."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from paceline.checkpoint.storage import lookup
from paceline.checkpoint.storage.checkpoint_folder import step_of
from paceline.launcher.pod.file_sync import BATCH_BYTES
from paceline.launcher.pod.pod_messages import warn
from paceline.launcher.pod.pod_output import start_without_signals
from paceline.launcher.pod.unfinished_files import OpenFiles
from paceline_core import results_policy
from paceline_core.errors import PacelineError
from paceline_core.launch import Launch

POLL_SECONDS = 0.2
CHECKPOINT_SECONDS = 3.0  # Between two looks for a checkpoint that is being saved.
IDLE_FACTOR = 100  # Watching the open files takes at most a hundredth of a CPU.


class BackgroundSync:
    """The two threads of one attempt: one calls `store` with the most bytes to send, and one watches open files.

    A pass follows each checkpoint and the interval. On SIGTERM, small changes go at once, and the others leave the
    network to the checkpoint for half of the grace period.
    """

    def __init__(
        self, launch: Launch, open_files: OpenFiles, store: Callable[[float], None], is_terminating: Callable[[], bool]
    ) -> None:
        self._launch = launch
        self._open_files = open_files
        self._store = store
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
            seconds = time.thread_time() - began

    def _run(self) -> None:
        interval = self._launch.timeouts.results_interval
        due = time.monotonic() + interval
        stored_step = 0
        awaited_step = 0
        while self._pause(min(interval, CHECKPOINT_SECONDS)):
            if awaited_step == stored_step:
                awaited_step = checkpoint_step(self._launch) or stored_step
            is_saving = awaited_step != stored_step
            # A checkpoint that is being saved delays a pass by one interval at most, because it may have failed.
            if (is_saving and self._is_saved(awaited_step)) or time.monotonic() > due + is_saving * interval:
                self._try(math.inf)
                stored_step = awaited_step
                due = time.monotonic() + interval
        if not self._has_ended.is_set():
            self._try(BATCH_BYTES)
        if not self._has_ended.wait(self._launch.grace / 2):
            self._try(math.inf)

    def _pause(self, seconds: float) -> bool:
        """Wait, and return False if the processes have ended or the pod is terminating."""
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

    def _try(self, most_bytes: float) -> None:
        try:
            self._store(most_bytes)
        except Exception as error:  # The last pass raises it again if it lasts.
            warn(f"the working directory was not stored, and the pod will try again: {error}")


def checkpoint_step(launch: Launch) -> int:
    """Return the step of the last checkpoint that the pod's workers took part in, or 0."""
    with suppress(OSError, ValueError):
        return int(Path(launch.weights or "", results_policy.CHECKPOINT_NOTE).read_text())
    return 0
