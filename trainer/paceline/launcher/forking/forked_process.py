"""A child process that was forked from a template."""

import os
import signal
import threading
from contextlib import suppress
from typing import IO


class ForkedProcess:
    """The part of `subprocess.Popen` that a run uses. Thread-safe."""

    def __init__(self, pid: int, stdout: IO[bytes]) -> None:
        self.pid = pid
        self.stdout = stdout
        self._code: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """Return the exit code (negative for a signal), or None while the process runs."""
        with self._lock:
            if self._code is None:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                self._code = os.waitstatus_to_exitcode(status) if pid else None
            return self._code

    def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        while (code := self.poll()) is None:
            with suppress(ChildProcessError):  # Another thread has just collected it.
                os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        return code


def can_wait_for_children() -> bool:
    """Return False if SIGCHLD is ignored, which makes the kernel discard exit codes."""
    return signal.getsignal(signal.SIGCHLD) is not signal.SIG_IGN
