"""Copy a process's output to the terminal, to a log file, and to a buffer of its last bytes."""

import os
import select
import threading
import time
from collections.abc import Callable
from typing import IO

from paceline.base import secret_masks
from paceline.base.files.bounded_reading import CHUNK
from paceline.base.files.buffering_log import BufferingLog
from paceline.base.terminal import standard_streams
from paceline.launch.processes import output_lines
from paceline.launch.processes.signals import start_without_signals

TAIL_BYTES = 256 << 10
Show = Callable[[list[bytes]], None]  # Takes whole lines, without their ends.


class RawStream:
    """This process's standard output or error, without a buffer."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes) -> None:
        """Write all of the data, even if the stream does not block. Raises OSError."""
        while data:
            select.select([], [self._descriptor], [])
            data = data[os.write(self._descriptor, data) :]

    def close(self) -> None:
        """Leave the stream open, because the process still uses it."""


class Output:
    """A copier of one process's output.

    The tail buffer and the log file get every byte. The terminal gets whole lines, and a progress bar's state from time
    to time. Each pipe has a thread, which keeps reading after an error, because the process would otherwise block.
    """

    def __init__(self) -> None:
        self.log_problem: Exception | None = None
        self._tail = bytearray()
        self._readers: list[threading.Thread] = []
        self._lock = threading.Lock()

    def copy(self, pipe: IO[bytes] | None, show: Show, log: BufferingLog | RawStream | None = None) -> None:
        """Start copying a pipe, if there is one. The pipe and the log are closed at its end."""
        if pipe is not None:
            reader = threading.Thread(target=self._copy, args=(pipe, show, log), name="output", daemon=True)
            self._readers.append(reader)
            start_without_signals(reader)  # A signal must interrupt the main thread's wait.

    def drain(self, seconds: float) -> None:
        """Wait up to `seconds` for the rest of the output. A process's orphans may keep its pipes open."""
        deadline = time.monotonic() + seconds
        for reader in self._readers:
            reader.join(max(0.0, deadline - time.monotonic()))

    def tail(self, size: int = TAIL_BYTES) -> str:
        """Return the last `size` bytes as text, without the pod's secrets."""
        with self._lock:
            tail = bytes(self._tail)
        return secret_masks.masked_bytes(tail)[-size:].decode(errors="replace")

    def _copy(self, pipe: IO[bytes], show: Show, log: BufferingLog | RawStream | None) -> None:
        lines = output_lines.OutputLines(time.monotonic())
        poll = select.poll()
        poll.register(pipe, select.POLLIN)
        with pipe:
            while True:
                is_ready = poll.poll(output_lines.PARTIAL_LINE_SECONDS * 1e3)
                data = os.read(pipe.fileno(), CHUNK) if is_ready else b""
                if is_ready and not data:
                    break
                self._keep(data, log)
                show = _shown(show, lines.feed(data, time.monotonic()))
        _shown(show, lines.end())
        try:
            if log:
                log.close()
        except OSError as error:
            self.log_problem = self.log_problem or error

    def _keep(self, data: bytes, log: BufferingLog | RawStream | None) -> None:
        with self._lock:
            self._tail += data
            del self._tail[:-TAIL_BYTES]
        try:
            if log and not self.log_problem:
                log.write(data)
        except OSError as error:
            self.log_problem = error


def _shown(show: Show, lines: list[bytes]) -> Show:
    """Call `show` with the lines, and return it for the next call. If it fails, return a function that does nothing."""
    try:
        show(lines)
    except Exception as error:
        standard_streams.say(f"cannot display the output of a process any longer: {error!r}")
        return lambda _: None
    return show
