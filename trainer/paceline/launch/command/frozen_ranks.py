"""Report for a pod's ranks that cannot report themselves, because a call holds the GIL or the process is stopped."""

import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from paceline.diagnosis.observe import rank_logs
from paceline.diagnosis.observe.rank_logs import DumpTarget, Record
from paceline.diagnosis.stalls import own_stacks
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.stacks import Stacks
from paceline.launch.processes import tree

DUMP_SECONDS = 0.3
DUMP_BYTES = 1 << 20


@dataclass
class _Rank:
    heard: float
    process: DumpTarget
    stacks: Stacks | None = None  # None until it has been asked for them.


class FrozenRanks:
    """The running ranks of one group. One is frozen once it has written no record for `seconds`.

    A dump reads frames without the GIL, which can crash a process whose Python code is running. So `seconds` must be
    longer than any pause that a busy machine explains.
    """

    def __init__(self, folder: Path, node: str, seconds: float) -> None:
        self._folder = folder
        self._node = node
        self._seconds = seconds
        self._ranks: dict[int, _Rank] = {}

    def add(self, rank: int, record: Record, now: float) -> None:
        """Note that a rank has written a record, which shows that it is not frozen."""
        if record.is_last:
            self._ranks.pop(rank, None)
        elif record.process is not None:
            self._ranks[rank] = _Rank(now, record.process)

    def reports(self, now: float) -> dict[int, IdleReport]:
        """Return a report for each frozen rank. The report of a stopped process has no stacks."""
        silent = {rank: each for rank, each in self._ranks.items() if now >= each.heard + self._seconds}
        alive = {process.pid for process in tree.descendants()} if silent else set()
        frozen = {rank: each for rank, each in silent.items() if each.process.pid in alive}
        self._dump([each for each in frozen.values() if each.stacks is None])
        return {rank: self._report(each, now - each.heard) for rank, each in frozen.items()}

    def _report(self, rank: _Rank, seconds: float) -> IdleReport:
        return IdleReport(seconds, seconds, rank.stacks or (), None, native=True, frozen=True, node=self._node)

    def _dump(self, ranks: list[_Rank]) -> None:
        for each in ranks:
            each.stacks = ()
            with suppress(OSError):
                rank_logs.dump_file(self._folder, each.process.pid).write_bytes(b"")
                tree.send(each.process.receiver, own_stacks.DUMP_SIGNAL)
        time.sleep(DUMP_SECONDS if ranks else 0)
        for each in ranks:
            pid, _, thread = each.process
            with suppress(OSError), rank_logs.dump_file(self._folder, pid).open(errors="replace") as file:
                each.stacks = own_stacks.select(own_stacks.parse_dump(file.read(DUMP_BYTES)), thread)
