"""The progress of a save or restore. Each process reports its own, and the control server adds them up."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from paceline.base.terminal.text import size_text
from paceline.training.checkpoint.part_report import PartProgress, PartReport
from paceline_core.errors import PacelineError
from paceline_core.status import TransferStatus

REPORT_SECONDS = 1.0
SHOWN_SECONDS = 3.0  # A shorter transfer is not shown.


class ProgressReporter:
    """A counter of the bytes that one process has moved in a save or restore. The threads that move them update it."""

    last_advance = 0.0  # In this whole process. A worker whose checkpoint advances is not hanging.

    def __init__(
        self, step: int = 0, report: Callable[[PartReport], None] = lambda _: None, is_restore: bool = False
    ) -> None:
        self.step = step
        self._report = report
        self._is_restore = is_restore
        self._is_over = False
        self._done = 0
        self._total = 0
        self._began = self._reported = time.monotonic()
        self._lock = threading.Lock()

    def expect(self, nbytes: int) -> None:
        """Add bytes that are going to be written."""
        with self._lock:
            self._total += nbytes

    def advance(self, nbytes: int) -> None:
        """Count bytes, and report them from time to time."""
        with self._lock:
            self._done += nbytes
            now = ProgressReporter.last_advance = time.monotonic()
            if not self._is_over and now >= self._reported + REPORT_SECONDS:
                self._reported = now
                self._send()

    def finish(self) -> None:
        """Report the end of this process's restore."""
        self._is_over = True
        self._send()

    def _send(self) -> None:
        progress = PartProgress(
            self._done, self._total, time.monotonic() - self._began, self._is_restore, self._is_over
        )
        with suppress(PacelineError):  # A lost server is noticed elsewhere.
            self._report(PartReport(self.step, progress=progress))


class CheckpointTransfer:
    """The progress of all processes in one save, or in a restore of `total` bytes. The caller holds a lock."""

    def __init__(self, step: int, total: int | None = None) -> None:
        self.step = step
        self._total = total
        self.parts: dict[int, PartProgress] = {}

    @property
    def seconds(self) -> float:
        """Return the duration of the slowest part so far."""
        return max((part.seconds for part in self.parts.values()), default=0.0)

    def status(self) -> TransferStatus | None:
        """Return the entry in /status, or None if the transfer is over or too short to show."""
        parts = self.parts.values()
        if self.seconds < SHOWN_SECONDS or all(part.is_over for part in parts):
            return None
        total = sum(part.total for part in parts) if self._total is None else self._total
        done = min(total, sum(part.done for part in parts))  # Retries and a changed layout count bytes twice.
        left = math.ceil(self.seconds * (total - done) / done) if done else 0
        operation = "saving" if self._total is None else "restoring"
        remaining = f", about {f'{left} s' if left < 120 else f'{left // 60} min'} left" if left else ""
        message = f"{operation} step {self.step}: {size_text(done)} of {size_text(total)}{remaining}"
        return TransferStatus(operation, bytes=done, total_bytes=total, seconds_left=left, message=message)
