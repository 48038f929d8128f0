"""Let a script's own save end before a stop signal ends its process, because a cut file may be its only checkpoint.

The signal may come from Paceline, or from a launcher such as torchrun that has seen another rank end. So the process
that saves defers it itself (`SaveGuard`). Its supervisor learns of the save from locks, which end with their process
(`SaveLocks`). It then delays SIGKILL, at most for the grace period.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

VARIABLE = "PACELINE_SAVE_LOCKS"  # The common start of the paths of the two lock files.
WRITING = "writing"  # A file is being written, which needs no other rank.
UNGUARDED = "unguarded"  # Another thread than the main one saves. It cannot defer a signal, so the supervisor does.
NEXT_FILE_SECONDS = 1.0  # A checkpoint often has several files, and may be renamed after the last one.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
# A launcher also signals a DataLoader's processes, and torch's handler for SIGCHLD then raises an error.
DEFERRED = (*STOP_SIGNALS, signal.SIGCHLD)
FATAL_HANDLERS = (signal.SIG_DFL, signal.default_int_handler)
SIGACTION_BYTES = 256  # More than `struct sigaction` has on any system.


class SaveLocks:
    """The locks of the worker with this environment. Without the variable, none is ever held."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.prefix = environment.get(VARIABLE, "")

    def is_held(self, name: str) -> bool:
        """Return True while any process of the worker holds this lock."""
        if self.prefix:
            with suppress(OSError), open(self.prefix + name, "rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    return True
                fcntl.flock(file, fcntl.LOCK_UN)
        return False

    @contextmanager
    def holding(self, name: str) -> Iterator[None]:
        """Hold a lock, together with any other process that saves. Without its folder, do nothing."""
        with ExitStack() as stack:
            with suppress(OSError):
                file = stack.enter_context(open(self.prefix + name, "a+b"))
                fcntl.flock(file, fcntl.LOCK_SH)
                stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # A forked process may keep the file open.
            yield


class SaveGuard:
    """The guard of one process's saves. `steps` returns the number of steps that the process has made."""

    def __init__(self, steps: Callable[[], int]) -> None:
        self._locks = SaveLocks(os.environ)
        self._steps = steps
        self._process = os.getpid()
        self._is_deferring = False
        self._received: dict[int, int] = {}  # The deferred signals, each with the step after which it first came.
        self._timer: threading.Timer | None = None

    @contextmanager
    def saving(self, is_alone: bool) -> Iterator[None]:
        """Guard one call that saves. Unless it `is_alone`, it may wait for a dead rank, and so delays no SIGKILL."""
        with ExitStack() as stack:
            if self._locks.prefix:
                if threading.current_thread() is threading.main_thread():
                    stack.enter_context(self._deferring())
                elif signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                    stack.enter_context(self._locks.holding(UNGUARDED))
                if is_alone:
                    stack.enter_context(self._locks.holding(WRITING))
            yield

    @contextmanager
    def _deferring(self) -> Iterator[None]:
        """Defer signals. A script's own handler runs right after the block, and any other signal a little later."""
        if self._process != os.getpid():  # The parent's signals are not this process's.
            self._process = os.getpid()
            self._is_deferring = False
            self._received = {}
        if self._is_deferring:
            yield
            return
        if self._timer is not None:
            self._timer.cancel()
        own = [each for each in STOP_SIGNALS if signal.getsignal(each) not in FATAL_HANDLERS]
        self._is_deferring = True
        try:
            with ExitStack() as handlers:
                for number in DEFERRED:
                    handlers.enter_context(_handled(number, self._receive))
                yield
        finally:
            self._is_deferring = False
            due = [each for each in own if self._received.pop(each, None) is not None]
            self._send_soon()
            for number in due:
                signal.raise_signal(number)

    def _receive(self, number: int, _: object) -> None:
        self._received.setdefault(number, self._steps())

    def _send_soon(self) -> None:
        """Wait for further files only within one step, or a script that saves all the time would never stop."""
        if any(0 < self._steps() == self._received.get(each) for each in STOP_SIGNALS):
            self._timer = threading.Timer(NEXT_FILE_SECONDS, self._send)
            self._timer.daemon = True
            with suppress(RuntimeError):  # Python starts no thread while it exits.
                self._timer.start()
        else:
            self._send()

    def _send(self) -> None:
        received, self._received = self._received, {}
        for number in DEFERRED:
            if number in received:
                os.kill(self._process, number)


@contextmanager
def _handled(number: int, handler: Callable[[int, Any], None]) -> Iterator[None]:
    """Handle a signal within the block, unless it would have no effect."""
    before = signal.getsignal(number)
    if not (callable(before) or (before is signal.SIG_DFL and number in STOP_SIGNALS)):
        yield
        return
    libc = ctypes.CDLL(None)
    action = ctypes.create_string_buffer(SIGACTION_BYTES)
    libc.sigaction(number, None, action)
    signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)
        libc.sigaction(number, action, None)  # Python does not know of a native handler, such as faulthandler's.
