"""Run a command as a child that behaves as if it had been started directly."""

import ctypes
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from paceline.diagnosis.observe.settings import SIGNALS

PR_SET_PDEATHSIG = 1
WITNESS_SECONDS = 0.3


class WrappedCommand:
    """A running command that shares this process's files, terminal and process group. The constructor raises OSError.

    A terminal or a scheduler signals every process, whereas `kill` and Kubernetes signal only this one. A second signal
    would interrupt the command's cleanup. So an idle child process, the *witness*, shows whether a signal went to all
    processes, and the signal is forwarded only if the witness did not get it.
    """

    def __init__(self, words: Sequence[str], environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(words, env=environment, close_fds=False, preexec_fn=die_with_parent)  # noqa: PLW1509
        self.interrupt = 0  # The latest SIGINT or SIGTERM that this process has received.
        self._witness: subprocess.Popen[bytes] | None = None
        self._handlers = {
            number: signal.signal(number, self._forward)
            for number in SIGNALS
            if signal.getsignal(number) is not signal.SIG_IGN  # As under nohup.
        }
        self._witness = _start_witness()

    def wait(self) -> int:
        """Return the command's exit code, or the negative number of the signal that ended it."""
        code = self._process.wait()
        # From now on only Ctrl-C ends this process early, so that a scheduler's late signal cannot change the code.
        for number, handler in self._handlers.items():
            signal.signal(number, handler if number == signal.SIGINT else signal.SIG_IGN)
        if self._witness is not None:
            self._witness.communicate()
        return code

    def _forward(self, number: int, _: object) -> None:
        if number in (signal.SIGINT, signal.SIGTERM):
            self.interrupt = number
        if (witness := self._witness) is not None:
            with suppress(subprocess.TimeoutExpired):
                witness.wait(WITNESS_SECONDS)
                self._witness = None  # Another signal may interrupt this handler.
                witness.communicate()
                self._witness = _start_witness()
                return
        self._process.send_signal(number)


def die_with_parent() -> None:
    """Make the kernel kill this new process when its parent dies, because the parent cannot forward SIGKILL."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def die_of(number: int) -> None:
    """Kill this process with a signal, without a core dump. In a container's PID 1, which ignores it, this returns."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):
        signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


def _start_witness() -> "subprocess.Popen[bytes] | None":
    script = f"trap exit {' '.join(str(int(number)) for number in SIGNALS)}; read line"
    with suppress(OSError):  # Without a shell, every signal is forwarded.
        return subprocess.Popen(["/bin/sh", "-c", script], stdin=subprocess.PIPE)
    return None
