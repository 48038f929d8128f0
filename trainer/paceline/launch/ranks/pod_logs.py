"""Follow the logs of one pod's ranks, across the restarts of their launcher."""

import shutil
from collections.abc import Iterator
from pathlib import Path

from paceline.base.transport.messages import Message
from paceline.diagnosis.observe import rank_logs
from paceline.diagnosis.observe.log_reader import LogReader
from paceline.diagnosis.observe.rank_logs import LogEntry, LogName
from paceline.diagnosis.observe.settings import Settings
from paceline_core.bounds import Count


class Group(Message, frozen=True):
    """One start of a pod's ranks. A launcher may restart the ranks, and each pod numbers these starts independently."""

    number: Count
    world_size: Count
    is_independent: bool = False  # The ranks have no process group.


class RankRecord(Message, frozen=True):
    """One record of a rank's log."""

    group: Group
    rank: Count
    record: LogEntry


class PodLogs:
    """A reader of the private folder in `settings`. It removes the logs of earlier groups."""

    def __init__(self, settings: Settings) -> None:
        self.group: Group | None = None
        self._folder = Path(settings.folder)
        self._observer = settings.observer
        self._readers: dict[LogName, LogReader] = {}

    def read(self) -> Iterator[RankRecord]:
        """Yield all new records, those of an earlier group first. Raises SpecError or OSError."""
        for number in rank_logs.attempts(self._folder):
            attempt = self._attempt(number)
            oldest, _ = rank_logs.list_logs(attempt)
            if not oldest or (self.group is not None and number < self.group.number):
                continue
            size = max(name.world_size for name in oldest)
            is_independent = size > 1 and rank_logs.claim(attempt, 0, self._observer).is_symlink()
            group = Group(number, size, is_independent)
            if group != self.group:  # If a process without a process group has joined, all logs are read again.
                if self.group is not None and self.group.number < number:
                    shutil.rmtree(self._attempt(self.group.number), ignore_errors=True)
                self.group = group
                self._readers = {}
            for name in sorted(oldest.keys() - self._readers.keys()):
                if is_independent or name.world_size == size:
                    self._readers[name] = LogReader(attempt, name)
            yield from self._read_all(group, oldest)

    def _read_all(self, group: Group, oldest: dict[LogName, int]) -> Iterator[RankRecord]:
        """Read the logs in turns, so that no rank gets far ahead of the others."""
        has_more = True
        while has_more:
            for name, reader in self._readers.items():
                for record in reader.read(oldest.get(name, 0)):
                    yield RankRecord(group, name.rank, record)
            has_more = any(reader.has_more for reader in self._readers.values())

    def _attempt(self, number: int) -> Path:
        return self._folder / rank_logs.ATTEMPTS / str(number)
