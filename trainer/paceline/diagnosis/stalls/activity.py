"""Notice work that leaves a Python stack unchanged: reading, writing, and the computing of child processes. Linux only.

A process's own CPU time shows nothing, because a thread that waits for a GPU spins.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

WINDOW_SECONDS = 5.0  # A shorter burst, as from a monitoring agent, is averaged over this time.
# A logger or a heartbeat stays below these.
BYTES_PER_SECOND = 256 << 10
CPU_SHARE = 0.05
IO_COUNTERS = ("rchar:", "wchar:", "read_bytes:", "write_bytes:")  # The last two also grow within one long call.
TICKS = os.sysconf("SC_CLK_TCK")


class _Counters(NamedTuple):
    at: float
    of_thread: int  # Bytes.
    of_all: int  # The bytes of this process and its descendants.
    cpu_seconds: float  # Of the descendants.


class Activity:
    """A detector of I/O in this process and of I/O or CPU use in its descendants, over windows of at most `seconds`."""

    def __init__(self, seconds: float = WINDOW_SECONDS) -> None:
        self._window = min(seconds, WINDOW_SECONDS)
        self._before: _Counters | None = None

    def reset(self) -> None:
        """Forget the current window, because the process has made progress."""
        self._before = None

    def has_worked(self, now: float, thread: int | None = None) -> bool:
        """Return True if a measuring window has just ended and there was activity in it.

        `thread` is the native ID of a thread for which any I/O at all counts as activity.
        """
        before = self._before
        if before is not None and now < before.at + self._window:
            return False
        latest = self._before = _read(now, thread)
        if before is None:
            return False
        seconds = now - before.at
        moves_data = latest.of_thread != before.of_thread or latest.of_all - before.of_all >= BYTES_PER_SECOND * seconds
        return moves_data or latest.cpu_seconds - before.cpu_seconds >= CPU_SHARE * seconds


def _read(now: float, thread: int | None) -> _Counters:
    own = Path("/proc/self")
    others = list(_descendants(own))
    waited_for = os.times()
    cpu_seconds = waited_for.children_user + waited_for.children_system + sum(map(_cpu_seconds, others))
    return _Counters(now, _bytes(own / f"task/{thread}"), sum(map(_bytes, [own, *others])), cpu_seconds)


def _descendants(process: Path) -> Iterator[Path]:
    pids = []
    with suppress(OSError):
        for file in process.glob("task/*/children"):
            with suppress(OSError):
                pids += file.read_text().split()
    for pid in pids:
        yield Path("/proc", pid)
        yield from _descendants(Path("/proc", pid))


def _bytes(task: Path) -> int:
    with suppress(OSError):
        return sum(
            int(line.split()[1]) for line in (task / "io").read_text().splitlines() if line.startswith(IO_COUNTERS)
        )
    return 0


def _cpu_seconds(process: Path) -> float:
    """Return the CPU time of a process and of the children that it has waited for. See proc_pid_stat(5)."""
    with suppress(OSError):
        return sum(map(int, (process / "stat").read_text(errors="replace").rpartition(")")[2].split()[11:15])) / TICKS
    return 0.0
