"""Detect child processes that are stopped (SIGSTOP). They cannot report it, and their connections stay open.

For a shell, the processes that it runs are checked too. A process that is busy, waiting or held by a debugger does not
count as stopped. This module reads /proc, so it detects nothing on systems other than Linux.
"""

import time
from collections.abc import Callable, Iterable

from paceline.launch.processes import tree
from paceline.launch.processes.child import Child

POLL_SECONDS = 1.0


class StoppedProcesses:
    """A record of how long each process has been stopped."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._since: dict[int, float] = {}
        self._polled_at = float("-inf")
        self._warned = set[int]()

    def overdue(self, pids: Iterable[int], now: float) -> dict[int, int]:
        """Return the PIDs that have been stopped for `seconds`, each mapped to the PID of the stopped process.

        That is the process itself or, for a shell, a process that it runs.

        Polls at most twice per POLL_SECONDS. After a gap in polling, the timers restart, because the caller may have
        been stopped together with the processes.
        """
        if now < self._polled_at + POLL_SECONDS / 2:  # Skipping a timer's early tick would look like a gap.
            return {}
        if now > self._polled_at + 2 * POLL_SECONDS:
            self._since.clear()
        self._polled_at = now
        stopped = {pid: stopped_pid for pid in pids if (stopped_pid := _stopped(tree.read(pid))) is not None}
        self._since = {pid: self._since.get(pid, now) for pid in stopped}
        return {pid: stopped_pid for pid, stopped_pid in stopped.items() if now >= self._since[pid] + self.seconds}

    def check(self, children: Iterable[Child], kills: Callable[[Child], bool], warn: Callable[[str], None]) -> None:
        """Kill each child that has been stopped for too long if `kills(child)` is True, or else warn about it once."""
        running = {child.process.pid: child for child in children if child.process.returncode is None}
        for parent, pid in self.overdue(running, time.monotonic()).items():
            child = running[parent]
            if kills(child):
                child.kill(f"process {pid} was stopped (SIGSTOP) for {self.seconds:g} s and was killed")
            elif pid not in self._warned:
                self._warned.add(pid)
                warn(f"{child.name} is stopped and is blocking the others; to continue it: kill -CONT {pid}")


def _stopped(process: tree.LiveProcess | None) -> int | None:
    """Return the PID if the process is stopped, else that of a stopped process that it runs as a shell, or None."""
    if process is None:
        return None
    if process.is_stopped:
        return process.pid
    return next(filter(None, map(_stopped, tree.children(process))), None) if process.is_shell else None
