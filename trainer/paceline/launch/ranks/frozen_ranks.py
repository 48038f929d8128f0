"""Report for ranks that cannot report themselves, because a call holds the GIL or the process is stopped.

Silence alone shows neither, because the thread that writes the records may have failed. So a rank counts as frozen only
if its process is stopped or it has dumped its stacks, which it does only while that thread can write.
"""

import math
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.diagnosis.observe import exception_notes, rank_logs
from paceline.diagnosis.observe.rank_logs import DumpTarget, LogEntry
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.stalls import own_stacks, working_threads
from paceline.diagnosis.stalls.activity import WorkDetector
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.stacks import Stacks
from paceline.launch.processes import tree

DUMP_SECONDS = 0.3
DUMP_BYTES = 1 << 20


@dataclass
class _Rank:
    heard: float
    idle: float  # The seconds without progress that it reported then.
    process: DumpTarget
    activity: WorkDetector
    worked: float  # When it was last heard, or showed activity.
    stacks: Stacks | None = None  # None until it has been asked for them.
    step: int | None = None  # According to its note, when it was asked.
    is_unseen: bool = False  # It is silent, but not known to be frozen.


class FrozenRanks:
    """The running ranks of one group. One may be frozen once it has written no record for `seconds`.

    A dump reads frames without the GIL, which can crash a process whose Python code is running. So `seconds` must be
    longer than any pause that a busy machine explains.
    """

    def __init__(self, settings: Settings, seconds: float) -> None:
        self._settings = settings
        self._seconds = seconds
        self._ranks: dict[int, _Rank] = {}
        self._polled = math.inf

    @property
    def unseen(self) -> list[int]:
        """Return the ranks that are silent but may well be working."""
        return [rank for rank, each in self._ranks.items() if each.is_unseen]

    def add(self, rank: int, record: LogEntry, now: float) -> None:
        """Note that a rank has written a record, which shows that it is not frozen."""
        if record.is_last:
            self._ranks.pop(rank, None)
        elif record.process is not None:
            activity = WorkDetector(self._seconds / 4, record.process.pid)
            self._ranks[rank] = _Rank(now, record.idle.seconds if record.idle else 0.0, record.process, activity, now)

    def silent(self, now: float) -> list[int]:
        """Return the ranks whose last record is too old to show their state."""
        return [rank for rank, each in self._ranks.items() if now >= each.heard + self._seconds]

    def reports(self, now: float) -> dict[int, IdleReport]:
        """Return a report for each frozen rank. The report of a stopped process has no stacks."""
        if now >= self._polled + self._seconds:  # This process was paused, and probably the ranks with it.
            for each in self._ranks.values():
                each.heard = now if each.stacks is None else each.heard
        self._polled = now
        silent = {rank: self._ranks[rank] for rank in self.silent(now)}
        alive = {process.pid: process for process in tree.descendants()} if silent else {}
        silent = {rank: each for rank, each in silent.items() if each.process.pid in alive}
        self._dump({rank: each for rank, each in silent.items() if each.stacks is None})
        for rank, each in silent.items():
            has_stepped = exception_notes.last_step(self._settings, rank) != each.step
            each.is_unseen = has_stepped or not (each.stacks or alive[each.process.pid].is_stopped)
            threads = working_threads.of_frozen_process(each.process.pid, each.stacks[0] if each.stacks else ())
            if each.activity.has_worked(now, threads):
                each.worked = now
        return {rank: self._report(each, now) for rank, each in silent.items() if not each.is_unseen}

    def _report(self, rank: _Rank, now: float) -> IdleReport:
        idle = rank.idle + now - rank.heard
        still = now - max(rank.heard, rank.worked)
        stacks = rank.stacks or ()
        native = rank.process.has_hidden_waits
        waiting = own_stacks.is_waiting(stacks[0] if stacks else (), native)
        return IdleReport(idle, still, stacks, waiting, native, True, None, self._settings.node, rank.process.timeout)

    def _dump(self, ranks: dict[int, _Rank]) -> None:
        folder = Path(self._settings.folder)
        for rank, each in ranks.items():
            each.stacks = ()
            each.step = exception_notes.last_step(self._settings, rank)
            with suppress(OSError):
                rank_logs.dump_file(folder, each.process.pid).write_bytes(b"")
                tree.send(each.process.receiver, own_stacks.DUMP_SIGNAL)
        time.sleep(DUMP_SECONDS if ranks else 0)
        for each in ranks.values():
            pid, _, thread, *_ = each.process
            with suppress(OSError), rank_logs.dump_file(folder, pid).open(errors="replace") as file:
                each.stacks = own_stacks.select(own_stacks.parse_dump(file.read(DUMP_BYTES)), thread)
