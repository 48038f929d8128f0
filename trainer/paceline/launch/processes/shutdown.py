"""Stop all descendants of this process, whichever launcher has started them. Linux only."""

import ctypes
import os
import signal
import time
from contextlib import suppress

from paceline.launch.processes import tree

KILL_SECONDS = 20.0  # A process that outlasts SIGKILL for this long is stuck in a driver or a file system.
POLL_SECONDS = 0.02
PR_SET_CHILD_SUBREAPER = 36  # linux/prctl.h


def adopt_orphans() -> None:
    """Become a subreaper, like PID 1, so that a shell's children can be waited for after the shell exits."""
    with suppress(OSError, AttributeError):  # Only Linux has prctl.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def end_descendants() -> bool:
    """Kill and reap all descendants of this process, which must be a subreaper. Return False if any survives.

    A killed child's children become this process's, so neither a new session nor a double fork escapes.
    """
    deadline = time.monotonic() + KILL_SECONDS
    while time.monotonic() < deadline:
        try:
            for process in tree.descendants():
                if process.parent == os.getpid():
                    os.kill(process.pid, signal.SIGKILL)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        except ChildProcessError:
            return True
        except PermissionError:  # It was started through sudo, for example.
            return False
        time.sleep(POLL_SECONDS)
    return False


def end_shells() -> None:
    """Terminate the shells through which this process has started its command, so that they start no further one."""
    shells = {os.getpid()}
    for process in tree.descendants():
        if process.is_shell and process.parent in shells and tree.children(process):
            shells.add(process.pid)
            tree.send(process.pid, signal.SIGTERM)


class Shutdown:
    """A shutdown in progress, which sends SIGTERM or SIGINT to each descendant at most once.

    This process must be a subreaper. A launcher that has a signal handler, such as torchrun, forwards the signal
    itself. One without a handler, such as torch.multiprocessing.spawn, would die and take its ranks along, and a pipe's
    reader would cut off their output. So the topmost processes that have a handler get the signal first, and all others
    once those have exited. Shells get it at once, so that they start no further command.
    """

    def __init__(self, number: int, command: int) -> None:
        self._number = number
        self._command = command
        self._signaled = set[int]()
        self._handlers = set[int]()  # One that guards a save has its handler only while it writes a file.
        self._has_begun = False

    def advance(self) -> bool:
        """Signal the processes whose turn has come. Return True while any descendant is still running."""
        processes = tree.descendants()
        covered = set[int]()  # The handlers and all below them.
        handlers = []
        for process in processes:
            if process.parent in covered:
                covered.add(process.pid)
            elif process.handles(self._number) or process.pid in self._handlers:
                covered.add(process.pid)
                handlers.append(process.pid)
        self._handlers.update(handlers)
        shells = [each.pid for each in processes if each.is_shell and each.pid not in covered]
        due = [*shells, *handlers] if handlers else [each.pid for each in processes]
        if not (processes or self._has_begun or os.path.isdir("/proc/self")):
            due = [self._command]
        self._has_begun = True
        for pid in due:
            if pid not in self._signaled:
                self._signaled.add(pid)
                tree.send(pid, self._number)
        return bool(processes)
