"""Notice work that leaves a Python stack unchanged: reading, writing, network traffic and computing. Linux only.

A thread that waits for a collective or a GPU spins, so the caller says which threads' CPU time shows work.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from paceline.diagnosis.stalls import connections

WINDOW_SECONDS = 5.0  # A shorter burst, as from a monitoring agent, is averaged over this time.
# A logger or a heartbeat stays below these.
BYTES_PER_SECOND = 256 << 10
TRANSFER_BYTES_PER_SECOND = 1 << 10  # While the training thread is in a network call.
CPU_SHARE = 0.05
IO_COUNTERS = ("rchar:", "wchar:", "read_bytes:", "write_bytes:")  # The last two also grow within one long call.
TICKS = os.sysconf("SC_CLK_TCK")
# The CPU times in proc_pid_stat(5), counted from the field after the name: a task's own, and those of reaped children.
OWN = slice(11, 13)
WAITED_FOR = slice(13, 15)
ALL = slice(11, 15)


class Threads(NamedTuple):
    """The known threads of a process, named by the kernel's IDs."""

    training: int | None = None  # Any I/O of this one counts.
    computing: Collection[int] = ()  # The CPU time of these counts.
    is_transferring: bool = False  # The training thread is in a network call.
    awaits_pool: bool = False  # It waits for a call in a pool of threads.


UNKNOWN = Threads()


class _Counters(NamedTuple):
    at: float
    of_thread: int  # Bytes.
    of_all: int  # The bytes of the process and its descendants.
    of_network: Mapping[str, connections.Connection]
    wakeups: int  # Of the training thread.
    cpu_seconds: float  # Of the descendants.
    of_others: Mapping[Path, float]  # The CPU seconds of its threads, and of the local servers that it is connected to.


class WorkDetector:
    """A detector of work in a process, its descendants and its local servers, over windows of at most `seconds`.

    The process is this one unless `pid` is given. Another one's connections and servers are not seen.
    """

    def __init__(self, seconds: float = WINDOW_SECONDS, pid: int | None = None) -> None:
        self._window = min(seconds, WINDOW_SECONDS)
        self._pid = pid
        self._before: _Counters | None = None

    def reset(self) -> None:
        """Forget the current window, because the process has made progress."""
        self._before = None

    def has_worked(self, now: float, threads: Threads = UNKNOWN) -> bool:
        """Return True if a measuring window has just ended and there was activity in it."""
        before = self._before
        if before is not None and now < before.at + self._window:
            return False
        latest = self._before = self._read(now, threads)
        if before is None:
            return False
        seconds = now - before.at
        network = connections.moved_bytes(before.of_network, latest.of_network)
        # The exchanges of another thread, such as a heartbeat, do not wake a training thread that hangs.
        may_have_answer = (threads.is_transferring or threads.awaits_pool) and latest.wakeups != before.wakeups
        computed = sum(each - before.of_others.get(task, each) for task, each in latest.of_others.items())
        return (
            latest.of_thread != before.of_thread
            or max(0, latest.of_all - before.of_all) + network >= BYTES_PER_SECOND * seconds
            or (threads.is_transferring and network >= TRANSFER_BYTES_PER_SECOND * seconds)
            or (may_have_answer and connections.has_exchange_ended(before.of_network, latest.of_network))
            or max(0.0, latest.cpu_seconds - before.cpu_seconds) + computed >= CPU_SHARE * seconds
        )

    def _read(self, now: float, threads: Threads) -> _Counters:
        own = Path("/proc", str(self._pid or "self"))
        local_rank = (_local_rank(own) if self._pid else os.environ.get("LOCAL_RANK")) or "0"
        helpers = [each for each in _descendants(own, local_rank) if each.name != str(os.getpid())]
        connected = {} if self._pid else connections.of_own_work()
        servers = [Path("/proc", str(pid)) for pid in connections.local_servers(connected.values())]
        others = {each: _cpu_seconds(each) for server in servers for each in (server, *_descendants(server))}
        tasks = (own / f"task/{thread}" for thread in threads.computing)
        return _Counters(
            now,
            _bytes(own / f"task/{threads.training}"),
            sum(map(_bytes, [own, *helpers])),
            connected,
            _total(own / f"task/{threads.training}/status", ("voluntary_ctxt_switches:",)),
            _cpu_seconds(own, WAITED_FOR) + sum(map(_cpu_seconds, helpers)),
            others | {task: _cpu_seconds(task, OWN) for task in tasks},
        )


def _descendants(process: Path, local_rank: str | None = None) -> Iterator[Path]:
    """Yield a process's descendants. With its `local_rank`, leave out other ranks, as Lightning starts them."""
    pids = []
    with suppress(OSError):
        for file in process.glob("task/*/children"):
            with suppress(OSError):
                pids += file.read_text().split()
    for child in (Path("/proc", pid) for pid in pids):
        if local_rank is None or _local_rank(child) in (None, local_rank):
            yield child
            yield from _descendants(child, local_rank)


def _local_rank(process: Path) -> str | None:
    with suppress(OSError):
        for entry in (process / "environ").read_bytes().split(b"\0"):
            if entry.startswith(b"LOCAL_RANK="):
                return entry.partition(b"=")[2].decode(errors="replace")
    return None


def _bytes(task: Path) -> int:
    return _total(task / "io", IO_COUNTERS)


def _total(file: Path, counters: tuple[str, ...]) -> int:
    with suppress(OSError):
        lines = file.read_text(errors="replace").splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith(counters))
    return 0


def _cpu_seconds(task: Path, fields: slice = ALL) -> float:
    with suppress(OSError):
        return sum(map(int, (task / "stat").read_text(errors="replace").rpartition(")")[2].split()[fields])) / TICKS
    return 0.0
