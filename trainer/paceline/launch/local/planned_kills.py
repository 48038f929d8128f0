"""Fault injection for `paceline run --kill`, which kills processes on a schedule to show what a failure costs."""

import re
import time
from collections.abc import Sequence
from dataclasses import dataclass

from paceline_core.errors import SpecError

FORM = re.compile(r"([a-z]+-\d+)@(\d+(?:\.\d+)?)s(?:\+(\d+(?:\.\d+)?)s)?")


@dataclass(frozen=True)
class PlannedKill:
    """One kill of `--kill`.

    `replica` is killed `after` seconds after the first update, and is replaced `away` seconds later.
    """

    replica: str
    after: float
    away: float = 0.0

    @classmethod
    def parse(cls, text: str) -> "PlannedKill":
        """Parse `worker-1@45s` or `worker-1@45s+15s`. Raises SpecError."""
        match = FORM.fullmatch(text)
        if match is None:
            raise SpecError([f"--kill {text}: expected NAME@TIME[+TIME], as in worker-1@45s+15s"])
        replica, after, away = match.groups()
        return cls(replica, float(after), float(away or 0))


class PlannedKills:
    """The kill schedule of one run, timed from its first update."""

    def __init__(self, planned: Sequence[PlannedKill]) -> None:
        self._planned = sorted(planned, key=lambda kill: kill.after)
        self._began: float | None = None
        self.delays: dict[str, float] = {}  # Of each killed replica's replacement.
        self._back: dict[str, float] = {}  # name -> earliest time to start its replacement

    def updated(self) -> None:
        """Record that the training has made an update. The first call starts the schedule's clock."""
        self._began = self._began or time.monotonic()

    def remain(self) -> bool:
        """Return True if any kill is still to come."""
        return bool(self._planned)

    def due(self) -> list[str]:
        """Return the replicas to kill now. Each planned kill is returned only once."""
        if self._began is None:
            return []
        now = time.monotonic()
        due = [kill for kill in self._planned if now >= self._began + kill.after]
        self._planned = self._planned[len(due) :]
        self._back |= {kill.replica: now + kill.away for kill in due}
        self.delays |= {kill.replica: kill.away for kill in due}
        return [kill.replica for kill in due]

    def share_delay(self, replica: str, other: str) -> None:
        """Delay the replacement of `other`, which exits with `replica`, at least as long as that of `replica`."""
        self._back[other] = max(self._back.get(other, 0.0), self._back[replica])

    def delays_replacement(self, replica: str) -> bool:
        """Return True if the replica must not be replaced yet."""
        return time.monotonic() < self._back.get(replica, 0.0)
