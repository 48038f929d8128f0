"""A text stream for a run's output. Writes never block or fail, whatever happens to the reader."""

import io
import os
import select
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

MAX_BYTES = 1 << 20  # Buffer limit for a slow reader; further output is dropped.
SLOW_SECONDS = 0.5  # A reader that takes longer is assumed to be a pager, such as `less`.
ENDED = "the output cannot be written"
SLOW = "the output is being read too slowly, so some of it is dropped"


class BackgroundOutput(io.TextIOBase):
    """A stream that writes from a background thread. Each kind of problem is reported to `say` once."""

    def __init__(self, descriptor: int, encoding: str, say: Callable[[str], None]) -> None:
        self._descriptor = descriptor
        self._encoding = encoding
        self._warn = say
        self._changed = threading.Condition()
        self._waiting = bytearray()
        self._over = self._slow = self._broken = False
        self._thread = threading.Thread(target=self._forward, name="output", daemon=True)
        self._thread.start()

    @property
    def encoding(self) -> str:  # type: ignore[override]  # Typeshed declares a plain attribute.
        """Return the character encoding."""
        return self._encoding

    def fileno(self) -> int:
        """Return the underlying file descriptor."""
        return self._descriptor

    def isatty(self) -> bool:
        """Return True if the output is a terminal."""
        return os.isatty(self._descriptor)

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, text: str) -> int:
        """Queue `text` for writing, or drop all of it if it does not fit in the buffer."""
        data = text.encode(self._encoding, "backslashreplace")
        with self._changed:
            fits = len(self._waiting) + len(data) <= MAX_BYTES
            if fits and not self._broken:
                self._waiting += data
            should_warn = not (fits or self._slow or self._broken)
            self._slow = self._slow or not fits
            self._changed.notify_all()
        if should_warn:
            self._warn(SLOW)
        return len(text)

    def finish(self, seconds: float | None = None) -> bool:
        """Wait up to `seconds` for all output to be written; return True if it was. KeyboardInterrupt ends the wait."""
        with self._changed:
            self._over = True
            self._changed.notify_all()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _forward(self) -> None:
        try:
            while data := self._next():
                self._write(data)
        except OSError as error:
            with self._changed:
                self._broken = True
                self._waiting.clear()
            self._warn(f"{ENDED}: {error.strerror}")

    def _next(self) -> bytes:
        with self._changed:
            self._changed.wait_for(lambda: self._waiting or self._over)
            data = bytes(self._waiting)
            self._waiting.clear()
        return data

    def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[os.write(self._descriptor, rest) :]
            except BlockingIOError:  # Another process that shares the descriptor has set O_NONBLOCK.
                select.select([], [self._descriptor], [])


@contextmanager
def in_background(say: Callable[[str], None]) -> Iterator[None]:
    """Replace standard output, within this context, with a stream that never blocks the run.

    On exit, wait without a timeout for the remaining output. Ctrl-C ends the wait, even if the run now ignores SIGINT.
    """
    original = sys.stdout
    original.flush()
    try:
        descriptor = original.fileno()
    except io.UnsupportedOperation:  # An in-memory stream, as in a notebook.
        yield
        return
    output = BackgroundOutput(descriptor, original.encoding, say)
    sys.stdout = output
    try:
        yield
    finally:
        with suppress(KeyboardInterrupt):
            if not output.finish(SLOW_SECONDS):
                previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
                try:
                    output.finish()
                finally:
                    signal.signal(signal.SIGINT, previous_handler)
        sys.stdout = original
