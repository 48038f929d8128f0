"""A log that buffers writes while the disk is temporarily full, for example because checkpoints share it."""

import csv
import errno
import io
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from paceline.base.terminal import standard_streams

TIMEOUT_SECONDS = 600.0  # How long to wait for a full disk.
MAX_BYTES = 16 << 20  # The most data to buffer meanwhile.
PAUSE_SECONDS = 0.2  # The pause between attempts.
FULL = errno.ENOSPC, errno.EDQUOT
T = TypeVar("T")


def retry_on_full_disk(action: Callable[[], T], is_over: Callable[[], bool]) -> T:
    """Return the result of `action`, retrying on a full disk for TIMEOUT_SECONDS or until `is_over` returns True.

    Raises OSError.
    """
    deadline = time.monotonic() + TIMEOUT_SECONDS
    warned = False
    while True:
        try:
            return action()
        except OSError as error:
            if error.errno not in FULL or time.monotonic() > deadline or is_over():
                raise
            if not warned:
                standard_streams.say(f"{error}; waiting up to {TIMEOUT_SECONDS / 60:.0f} min for free space")
        warned = True
        time.sleep(PAUSE_SECONDS)


class BufferingLog:
    """A log file that buffers writes in memory while the disk is full.

    It is truncated unless `appends` is set. Methods raise OSError, but for a full disk only if the disk stays full or
    `waits` is False.
    """

    def __init__(self, path: Path, appends: bool = False, waits: bool = True) -> None:
        self._path = path
        self._waits = waits  # For a full disk to get space.
        self._file = path.open("ab" if appends else "wb", buffering=0)
        self._waiting = bytearray()
        self._since = 0.0  # When the disk was found to be full.

    def write(self, data: bytes) -> None:
        """Append `data` after any buffered data."""
        self._waiting += data
        try:
            self._write_waiting()
        except OSError as error:
            if not self._waits:
                raise
            self._handle_error(error)
        else:
            self._since = 0.0

    def write_rows(self, rows: Iterable[Iterable[Any]]) -> None:
        """Append the rows as CSV lines."""
        text = io.StringIO(newline="")
        csv.writer(text).writerows(rows)
        self.write(text.getvalue().encode())

    def close(self) -> None:
        """Write the buffered data and close the file."""
        with self._file:
            retry_on_full_disk(self._write_waiting, self._has_timed_out)

    def _has_timed_out(self) -> bool:
        return bool(self._since) and time.monotonic() - self._since > TIMEOUT_SECONDS

    def _write_waiting(self) -> None:
        while self._waiting:
            del self._waiting[: self._file.write(self._waiting)]

    def _handle_error(self, error: OSError) -> None:
        if not self._since:
            self._since = time.monotonic()
            standard_streams.say(
                f"{self._path}: {error.strerror}; the run continues for up to {TIMEOUT_SECONDS / 60:.0f} min"
            )
        if error.errno not in FULL or self._has_timed_out() or len(self._waiting) > MAX_BYTES:
            raise error
