"""A log on a disk that may be full for a while, as when checkpoints lie beside it: what cannot be written waits."""

import csv
import errno
import io
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from paceline import standard_streams

PATIENCE_SECONDS, MOST_BYTES = 600.0, 16 << 20  # for which a full disk is waited for, and how much may wait
PAUSE_SECONDS = 0.2  # between two attempts
FULL = errno.ENOSPC, errno.EDQUOT
T = TypeVar("T")


def patiently(action: Callable[[], T], is_over: Callable[[], bool]) -> T:
    """What it gives, tried again while the disk is full, for as long as a log waits or until it `is_over`.

    Raises OSError.
    """
    until, said = time.monotonic() + PATIENCE_SECONDS, False
    while True:
        try:
            return action()
        except OSError as error:
            if error.errno not in FULL or time.monotonic() > until or is_over():
                raise
            if not said:
                standard_streams.say(f"{error}; the run waits for {PATIENCE_SECONDS / 60:.0f} min")
        said = True
        time.sleep(PAUSE_SECONDS)


class PatientLog:
    """A file that is written anew, or `appends`. Every method raises OSError; for a full disk only if it stays so."""

    def __init__(self, path: Path, appends: bool = False) -> None:
        self._path, self._file = path, path.open("ab" if appends else "wb", buffering=0)
        self._waiting, self._since = bytearray(), 0.0  # the latter: when the disk was found full

    def write(self, data: bytes) -> None:
        """Add this, after what waits."""
        self._waiting += data
        try:
            self._write_waiting()
        except OSError as error:
            self._bear(error)
        else:
            self._since = 0.0

    def write_rows(self, rows: Iterable[Iterable[Any]]) -> None:
        """Add these as lines of CSV."""
        text = io.StringIO(newline="")
        csv.writer(text).writerows(rows)
        self.write(text.getvalue().encode())

    def close(self) -> None:
        """Write what waits, and close."""
        with self._file:
            patiently(self._write_waiting, self._has_waited_enough)

    def _has_waited_enough(self) -> bool:
        return bool(self._since) and time.monotonic() - self._since > PATIENCE_SECONDS

    def _write_waiting(self) -> None:
        while self._waiting:
            del self._waiting[: self._file.write(self._waiting)]

    def _bear(self, error: OSError) -> None:
        if not self._since:
            self._since = time.monotonic()
            standard_streams.say(f"{self._path}: {error.strerror}; the run goes on for {PATIENCE_SECONDS / 60:.0f} min")
        if error.errno not in FULL or self._has_waited_enough() or len(self._waiting) > MOST_BYTES:
            raise error
