"""The logs to which ranks append their measurements: `attempts/N/rank-R-of-W.OBSERVER.SEGMENT.jsonl`.

Ranks agree on the attempt's number without a message or a clock. Each reads the highest number before its rendezvous,
and creates the next one only after it, when all others have read too.

Processes without a process group share an attempt if they train at the same time. Each takes the next rank R with a
link `.process-R.OBSERVER` to its process ID, and names its log as the last of R + 1.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import count, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from paceline.base.files import private_writing
from paceline.diagnosis.records.encoding import json_line
from paceline.diagnosis.records.reported_samples import ReportedSamples
from paceline.diagnosis.records.reported_step import ReportedPoints, ReportedStep
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.failures.states import ProcessEnd

ATTEMPTS = "attempts"
SEGMENT_BYTES = 4 << 20  # A segment ends with the record that reaches this size. A rank keeps its two newest.
RECORD_BYTES = 4 << 20  # More than the largest record.
RECORD_STEPS = 100
SEGMENT = re.compile(r"rank-([0-9]{1,6})-of-([0-9]{1,6})\.([0-9a-f]{8})\.([0-9]{1,9})\.jsonl")


class DumpTarget(NamedTuple):
    """The details with which a supervisor requests an unresponsive rank's stacks, and reports on its behalf."""

    pid: int
    receiver: int  # The kernel's ID of Paceline's own thread. A signal to it interrupts no system call of the script.
    training_thread: int  # Python's identifier.
    has_hidden_waits: bool = True  # See `IdleReport.native`.
    timeout: float | None = None  # Of its script's collectives.


@dataclass(frozen=True)
class LogEntry:
    """One line of a rank's log. Even an empty record shows that the rank is alive."""

    steps: list[ReportedStep] = field(default_factory=list)
    facts: WorkerFacts | None = None
    samples: ReportedSamples | None = None
    idle: IdleReport | None = None
    software: tuple[str, str, str] | None = None  # The device's name, the collective backend and torch's version.
    is_last: bool = False
    end: ProcessEnd | None = None  # In the last record of a rank that fails.
    worker: dict[str, Any] | None = None  # The facts, as 0.3.0 and earlier wrote them.
    stacks: Any = None  # Of a rank that makes progress too, in a private folder. Readers check them with `stacks.read`.
    gpu: str | None = None  # The UUID of its GPU, in the records that have `software`.
    process: DumpTarget | None = None  # Only if its supervisor may end a hang.
    is_blocked: bool = False  # It waits for other ranks, and has made no progress since its last record.
    port: int = 0  # That of a supervised rank's pages; see `rank_pages.py`.
    values: ReportedPoints = field(default_factory=dict)

    def split(self, most_steps: int) -> list[LogEntry]:
        """Return records with at most `most_steps` steps each. The first has all other fields."""
        starts = range(most_steps, len(self.steps), most_steps)
        rest = (LogEntry(self.steps[first : first + most_steps]) for first in starts)
        return [replace(self, steps=self.steps[:most_steps]), *rest]


class LogName(NamedTuple):
    """The identity of one process's log."""

    rank: int
    world_size: int
    observer: str

    def segment(self, number: int) -> str:
        """Return the file name of a segment."""
        return f"rank-{self.rank}-of-{self.world_size}.{self.observer}.{number}.jsonl"


def dump_file(folder: Path, pid: int) -> Path:
    """Return the file to which a rank with a stall timeout writes its stacks on `own_stacks.DUMP_SIGNAL`."""
    return folder / f"stacks.{pid}"


def attempts(folder: Path) -> list[int]:
    """Return the numbers of a run folder's attempts, in ascending order. Raises OSError."""
    try:
        return sorted(int(name) for name in os.listdir(folder / ATTEMPTS) if re.fullmatch("[1-9][0-9]{0,8}", name))
    except FileNotFoundError:
        return []


def list_logs(attempt: Path) -> tuple[dict[LogName, int], list[str]]:
    """Return each log's oldest segment, and the names of the other files. Raises OSError."""
    logs: dict[LogName, int] = {}
    others = []
    for file in os.listdir(attempt):
        if (match := SEGMENT.fullmatch(file)) and int(match[1]) < int(match[2]):
            name = LogName(int(match[1]), int(match[2]), match[3])
            logs[name] = min(int(match[4]), logs.get(name, int(match[4])))
        else:
            others.append(file)
    return logs, others


def claim(attempt: Path, rank: int, observer: str) -> Path:
    """Return the path of the symbolic link that a process without a process group creates to claim a rank."""
    return attempt / f".process-{rank}.{observer}"


def join_others(folder: Path, observer: str) -> tuple[int, LogName]:
    """Claim a rank for a process without a process group, in the running attempt or in a new one.

    Return the number of the attempt before that one, and the name for the process's log. Raises OSError.
    """
    (folder / ATTEMPTS).mkdir(private_writing.FOLDER, parents=True, exist_ok=True)
    number = max(attempts(folder), default=1)
    while True:
        attempt = folder / ATTEMPTS / str(number)
        attempt.mkdir(private_writing.FOLDER, exist_ok=True)
        is_new = not os.listdir(attempt)
        links = list(takewhile(Path.is_symlink, (claim(attempt, rank, observer) for rank in count())))
        if not (is_new or any(map(_is_running, links))):
            number += 1
            continue
        try:
            claim(attempt, len(links), observer).symlink_to(str(os.getpid()))
        except FileExistsError:
            continue
        except OSError:  # The file system has no links.
            return number - 1, LogName(0, 1, observer)
        return number - 1, LogName(len(links), len(links) + 1, observer)


def _is_running(link: Path) -> bool:
    try:
        os.getpgid(int(os.readlink(link)))
    except (OSError, ValueError, OverflowError):
        return False
    return True


class LogWriter:
    """The writer of a new log, in the attempt after `previous`. Its methods raise OSError."""

    def __init__(self, folder: Path, previous: int, name: LogName) -> None:
        self._name = name
        self._segment = 0
        self._size = 0
        self._unwritten = deque[bytes]()
        self._is_within_record = False
        (folder / ATTEMPTS).mkdir(private_writing.FOLDER, parents=True, exist_ok=True)
        while True:
            previous += 1
            self._folder = folder / ATTEMPTS / str(previous)
            self._folder.mkdir(private_writing.FOLDER, exist_ok=True)
            if name not in list_logs(self._folder)[0]:  # Forks of one process have all read the same number.
                break
        (self._folder / name.segment(0)).touch(private_writing.FILE, exist_ok=False)

    def append(self, records: Iterable[LogEntry]) -> None:
        """Append records. After an error, the next call first writes the records that are left over."""
        self._flush()
        self._unwritten.extend(map(json_line, records))
        self._flush()

    def _flush(self) -> None:
        while self._unwritten:
            if self._size >= SEGMENT_BYTES and not self._is_within_record:
                (self._folder / self._name.segment(self._segment - 1)).unlink(missing_ok=True)
                self._segment += 1
                self._size = 0
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW
            descriptor = os.open(self._folder / self._name.segment(self._segment), flags, private_writing.FILE)
            try:
                written = os.write(descriptor, self._unwritten[0])
                self._size += written
                if rest := self._unwritten.popleft()[written:]:
                    self._unwritten.appendleft(rest)
                self._is_within_record = bool(rest)
            finally:
                os.close(descriptor)  # Only then must NFS show the data to other machines.
