"""Follow a job's processes until they train, and report a start that takes long."""

import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline.diagnosis.observe.start_files import FOLDER, StartRecord
from paceline.diagnosis.stalls import stacks
from paceline_core.bounds import MAX_WORKERS
from paceline_core.errors import SpecError
from paceline_core.failures import starts
from paceline_core.failures.starts import Starting, StartStage

NAME = re.compile(r"([0-9a-f]{8})\.[0-9]{1,10}\.json")
MAX_BYTES = 256 << 10
MAX_FILES = 2000  # In one poll. A larger job is described by a part of its ranks.
FRESH_SECONDS = 15.0  # A file that is older than the newest by more belongs to a process that is gone or blocked.
NOTE_SECONDS = 60.0  # A start gets a note once nothing has moved for this long, or for the stall limit if that is less.
IMPORT_SECONDS = 30.0  # The least time without any process, because importing torch can take that long.
LOGGED_GROUPS = 10
LONGEST = 900  # Characters of a note.
DECODER = msgspec.json.Decoder(StartRecord)


class _File(NamedTuple):
    record: StartRecord | None  # None for a file that an earlier job may have left, until it changes.
    version: int
    changed: float


class StartFiles:
    """A reader of the files in which starting processes record their position.

    `observer` names the caller's observer.
    """

    def __init__(self, folder: Path, observer: str) -> None:
        self._folder = folder / FOLDER
        self._observer = observer
        self._files: dict[str, _File] = {}

    def read(self, now: float) -> list[StartRecord]:
        """Return the records of the processes that are starting, oldest first. `now` is time.monotonic."""
        try:
            names = sorted(filter(NAME.fullmatch, os.listdir(self._folder)), key=lambda name: not self._is_own(name))
        except OSError:
            names = []
        self._files = {name: file for name in names[:MAX_FILES] if (file := self._read(name, now))}
        files = sorted((each for each in self._files.values() if each.record), key=lambda each: each.changed)
        newest = files[-1].changed if files else now
        fresh = [each.record for each in files if each.record and newest - each.changed <= FRESH_SECONDS]
        # A rank that holds the GIL writes nothing, but one that its launcher has restarted has a successor.
        ranks = {record.rank for record in fresh}
        blocked = {each.record.rank: each.record for each in files if each.record and each.record.rank not in ranks}
        return [*(record for rank, record in blocked.items() if rank is not None), *fresh]

    def leads(self) -> bool:
        """Return True if this observer should report on the start: it has the lowest rank, or no rank is known."""
        ranks = [
            (file.record.rank, name)
            for name, file in self._files.items()
            if file.record and file.record.rank is not None
        ]
        return not ranks or self._is_own(min(ranks)[1])

    def _is_own(self, name: str) -> bool:
        return name.startswith(self._observer)

    def _read(self, name: str, now: float) -> _File | None:
        known = self._files.get(name)
        with suppress(OSError, SpecError, ValueError, msgspec.DecodeError):
            version = (self._folder / name).stat().st_mtime_ns
            if known is not None and known.version == version:
                return known
            if known is None and not self._is_own(name):
                return _File(None, version, now)
            record = DECODER.decode(bounded_reading.read_regular(self._folder, name, MAX_BYTES) or b"")
            return _File(record, version, now)
        return known


def of_ranks(records: Sequence[StartRecord]) -> dict[int, StartRecord]:
    """Return one record for each rank, preferring a process that has called init_process_group.

    A rank's helper processes inherit its environment variables, and so report the same rank.
    """
    ordered = sorted(records, key=lambda record: record.stage != StartStage.ALONE)
    return {record.rank: record for record in ordered if record.rank is not None}


def evidence(records: Sequence[StartRecord]) -> list[Starting]:
    """Convert the start records to the input of `failures.starts`, leaving out the ranks' helper processes."""
    chosen = of_ranks(records)
    kept = (
        each for each in records if each.rank is None or each.stage != StartStage.ALONE or chosen[each.rank] is each
    )
    return [_starting(record) for record in kept]


def _starting(record: StartRecord) -> Starting:
    world_size = record.world_size and min(record.world_size, MAX_WORKERS)
    return Starting(record.stage, record.rank, world_size, record.idle.position(), record.idle.node)


class StartNotes:
    """A monitor that reports a job's slow start. `note` describes the start, or is None while it looks normal."""

    def __init__(self, stall_seconds: float, now: float) -> None:
        self.note: str | None = None
        self._limit = min(stall_seconds, NOTE_SECONDS)
        self._stall_seconds = stall_seconds
        self._began = now
        self._has_seen_process = False
        self._logged: tuple[str | None, bool] = (None, False)

    def update(self, records: Sequence[StartRecord], now: float, training: Collection[int] = ()) -> str | None:
        """Update `note`, and return the text to log if it has changed, or else None.

        The text includes the ranks' stacks once the stall limit has passed.
        """
        self._has_seen_process |= bool(records)
        ranks = of_ranks(records)
        watched = list(ranks.values()) or [each for each in records if each.stage != StartStage.LAUNCHER]
        still = min((record.idle.seconds for record in watched), default=0.0)
        is_silent = not self._has_seen_process and now - self._began >= max(self._limit, IMPORT_SECONDS)
        if still < self._limit and not is_silent:
            self.note = None
            return None
        self.note = printable(starts.describe(evidence(records), training), LONGEST)
        shows_stacks = bool(ranks) and still >= self._stall_seconds
        if self._logged[0] == self.note and shows_stacks <= self._logged[1]:
            return None
        self._logged = self.note, shows_stacks
        groups = stacks.grouped({rank: record.idle.stacks for rank, record in ranks.items()}) if shows_stacks else []
        headline = f"the job is still starting after {now - self._began:.0f} s; {self.note}"
        return "\n".join([headline, *stacks.lines(groups[:LOGGED_GROUPS])])
