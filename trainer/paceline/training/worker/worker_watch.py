"""Watch a worker's progress from a thread, at no cost to its steps, and write its state to its log.

The worker's supervisor reads that log; see `launch/ranks/worker_relay.py`.
"""

import atexit
import logging
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from paceline.diagnosis._torch import thread_stacks
from paceline.diagnosis.observe import rank_logs
from paceline.diagnosis.observe.log_thread import EXIT_SECONDS, LogThread
from paceline.diagnosis.observe.rank_logs import LogEntry, LogName, LogWriter
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.stalls import own_stacks
from paceline.diagnosis.stalls.idle_watch import IdleWatch, thread_to_show
from paceline.training.checkpoint.progress import ProgressReporter
from paceline.training.control.own_process import OwnProcess
from paceline_core.failures import stalls
from paceline_core.lifecycle.launch import LOG_FOLDER, ProcessSettings
from paceline_core.spec import Gradients

TORCH_TIMEOUT = 1800.0  # In seconds. Trainer and Lightning pass it to init_process_group unasked.
NOT_WATCHED = "a hang of {} will not be reported"
log = logging.getLogger("paceline")


class WorkerWatch:
    """A monitor of one worker's progress, and the source of its log's records.

    The training thread starts and stops it, the log's thread takes the records, and HTTP threads call `stacks`.
    """

    _idle: IdleWatch  # These two exist once it has started.
    _log: LogThread

    def __init__(self, launch: ProcessSettings, clock: PhaseClock, loaders: LoaderSamples) -> None:
        self._loaders = loaders
        self._launch = launch
        self._clock = clock
        self._folder = os.environ.get(LOG_FOLDER)  # None without a supervisor, and "" if that has no folder.
        self._training_thread = threading.get_ident()
        self._own = OwnProcess()
        self._is_unmodified = False
        self._timeout: float | None = None
        self._has_started = False

    @property
    def period(self) -> float:
        """Return the seconds between two records."""
        return min(stalls.SAMPLE_SECONDS, stalls.report_period(self._launch.stall_limit(self._timeout)))

    def respect(self, timeout: float) -> None:
        """Include the timeout of the script's own collectives in the reports. Call this before `start`.

        A stall is then reported before that timeout expires, and Paceline does not abort it earlier. The exception is
        torch's default timeout, which frameworks pass on their own: a shorter timeout in the manifest takes precedence.
        """
        own = self._launch.step_limit
        if not (timeout == TORCH_TIMEOUT and own < timeout and own != Gradients().timeout_seconds):
            self._timeout = timeout

    def stacks(self) -> dict[str, Any]:
        """Return the body of a worker's /stacks."""
        stacks = own_stacks.select(thread_stacks.of_all_threads(), thread_to_show(self._training_thread))
        return {"workers": {str(self._launch.ordinal): stacks}}

    def start(self, unmodified: bool) -> None:
        """Start watching the calling thread.

        `unmodified` says that the script uses torch.distributed itself. A later call only updates these two facts.
        """
        self._is_unmodified = unmodified
        self._training_thread = threading.get_ident()
        launch = self._launch
        effect = NOT_WATCHED.format(launch.name)
        if self._folder == "":
            log.warning("%s, because its pod has no temporary folder; mount a volume at /tmp", effect)
        elif self._folder and not self._has_started:
            self._has_started = True
            self._idle = IdleWatch(self._clock, self._loaders, launch.node, launch.stall_limit(self._timeout) / 2)
            self._log = LogThread(self, Path(self._folder), True, threading.Event(), effect)
            self._log.start()
            self._log.has_tried.wait(EXIT_SECONDS)  # The script's next call may hold the GIL forever.
            atexit.register(self.stop)

    def stop(self) -> None:
        """Stop watching."""
        if self._own and self._has_started:
            self._log.end()

    def open_log(self) -> LogWriter:
        """Create the log, after those of any earlier programs of the worker's command. Raises OSError."""
        folder = Path(self._folder or "")
        name = LogName(self._launch.ordinal, self._launch.world_size, self._launch.training_id[:8])
        return LogWriter(folder, max(rank_logs.attempts(folder), default=0), name)

    def take_records(self, is_last: bool) -> Iterator[LogEntry]:
        """Yield the worker's state. While the worker is idle, the record includes a report."""
        if is_last:
            yield LogEntry(is_last=True)
            return
        thread = thread_to_show(self._training_thread)
        # Any torch call may wait for other workers in an unmodified script, and in a ring on GPUs.
        has_hidden_waits = self._is_unmodified or (self._launch.spec.ring and self._clock.is_on_device)
        _, report = self._idle.poll(thread, has_hidden_waits, ProgressReporter.last_advance, self._timeout)
        yield LogEntry(idle=report, process=self._log.dump_target(thread, has_hidden_waits, self._timeout))

    def log_ended(self) -> None:
        """Do nothing, because the control client needs all other measurements."""
