"""Write a rank's log from a thread, under every launcher, and let its supervisor request the rank's stacks."""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from paceline.base._torch import device as devices
from paceline.base.files import private_writing
from paceline.diagnosis.observe import rank_logs
from paceline.diagnosis.observe.rank_logs import DumpTarget, LogEntry, LogWriter
from paceline.diagnosis.stalls import own_stacks

EXIT_SECONDS = 3.0  # The longest wait of the training thread for the last records.
BACKLOG_SECONDS = 60.0  # Steps are kept for this long while the folder hangs.
log = logging.getLogger("paceline")


class LoggedRank(Protocol):
    """The source of a log's records. Only the log's thread calls it."""

    @property
    def period(self) -> float:
        """Return the seconds between two records."""

    def open_log(self) -> LogWriter:
        """Create the log. Raises OSError."""

    def take_records(self, is_last: bool) -> Iterable[LogEntry]:
        """Return the records of one period."""

    def log_ended(self) -> None:
        """Stop any measuring that only the log needs."""


class LogThread:
    """The thread that appends one rank's records to its log in `folder`. Setting `wake` starts a period at once.

    With `may_dump`, a signal dumps the process's stacks, even while a call holds the GIL. If the log cannot be written,
    the thread warns once, and `effect` says what is lost.
    """

    def __init__(self, rank: LoggedRank, folder: Path, may_dump: bool, wake: threading.Event, effect: str) -> None:
        self.queues_until = time.perf_counter() + BACKLOG_SECONDS  # After this, no new step should be queued.
        self.has_tried = threading.Event()  # The first records are written, or cannot be.
        self._rank = rank
        self._folder = folder
        self._wake = wake
        self._effect = effect
        self._is_ending = False
        self._dumps = self._open_dump_file() if may_dump else None
        self._answer_dumps(True)
        self._thread = threading.Thread(target=self._write, name="observe", daemon=True)

    def start(self) -> None:
        """Start writing."""
        self._thread.start()

    def end(self) -> None:
        """Write the last records, and stop. A thread that is inside torch when Python shuts down would abort it."""
        self._is_ending = True
        self._wake.set()
        self._thread.join(EXIT_SECONDS)

    def dump_target(self, training_thread: int, has_hidden_waits: bool, timeout: float | None) -> DumpTarget | None:
        """Return what a supervisor needs to report for this rank if it freezes. Call this in the log's thread."""
        target = DumpTarget(os.getpid(), threading.get_native_id(), training_thread, has_hidden_waits, timeout)
        return None if self._dumps is None else target

    def _open_dump_file(self) -> int | None:
        """Return the descriptor for dumps, or None if their file cannot be opened."""
        with suppress(OSError):
            self._folder.mkdir(private_writing.FOLDER, exist_ok=True)
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            return os.open(rank_logs.dump_file(self._folder, os.getpid()), flags, private_writing.FILE)
        return None

    def _answer_dumps(self, answers: bool) -> None:
        """Handle the signal for a dump, or ignore it, so that a rank which cannot write is not taken for frozen."""
        if self._dumps is not None and answers:
            faulthandler.register(own_stacks.DUMP_SIGNAL, self._dumps, all_threads=True, chain=True)
        elif self._dumps is not None:
            faulthandler.unregister(own_stacks.DUMP_SIGNAL)

    def _write(self) -> None:
        try:
            # The other signals are for the script. A parent such as `perf record` may have blocked this one.
            own = set() if self._dumps is None else {own_stacks.DUMP_SIGNAL}
            signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - own)
            self._write_until_exit()
        except Exception as error:
            self._warn(getattr(error, "strerror", None) or repr(error))
        finally:
            self.queues_until = 0.0
            self.has_tried.set()
            self._answer_dumps(False)
            self._rank.log_ended()

    def _write_until_exit(self) -> None:
        """Append records in each period. After an error, retry, because the folder may recover."""
        writer = None
        has_warned = is_failing = is_last = False
        while True:
            try:
                writer = writer or self._rank.open_log()
                with devices.beside_captures():
                    writer.append(self._rank.take_records(is_last))
                self.queues_until = time.perf_counter() + BACKLOG_SECONDS
                if is_failing:
                    self._answer_dumps(True)
                is_failing = False
            except OSError as error:
                self._answer_dumps(False)
                if not has_warned:
                    self._warn(f"{error.strerror}; it keeps trying")
                has_warned = is_failing = True
            self.has_tried.set()
            if is_last:
                return
            self._wake.wait(self._rank.period)
            self._wake.clear()
            is_last = self._is_ending

    def _warn(self, problem: str) -> None:
        log.warning("%s, because %s cannot be written: %s", self._effect, self._folder, problem)
