"""Keep the attempts, incidents and ledger of a local run in its folder, where every view of it reads them."""

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from paceline.base.files import bounded_reading, private_writing
from paceline.base.terminal.text import printable_lines
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.diagnosis.reports.story.timeline_recorder import FIRST_LOCAL_ATTEMPT
from paceline_core.errors import SpecError
from paceline_core.status import GoodputStatus, Summary
from paceline_core.story.chronicle import Chronicle
from paceline_core.story.events import MESSAGE_LENGTH, RESTARTED, Incident

LOG_LINES = 100
LINE_LENGTH = 500


class RunEvents:
    """The events of one run, which began at the Unix time `started`. The run continues if they cannot be saved.

    The `status` thread calls `book` while an attempt runs, and the main thread calls the rest.
    """

    def __init__(self, folder: Path, started: float) -> None:
        self._folder = folder
        self._clock_offset = started - time.monotonic()  # The ledger counts no time in which a laptop sleeps.
        self._lock = threading.Lock()
        self._chronicle = Chronicle(FIRST_LOCAL_ATTEMPT, started)
        self._noticed: float | None = None  # When the current attempt's failure was noticed.

    def book(self, status: Mapping[str, Any] | None) -> None:
        """Add the time and the steps that a status reports to the ledger."""
        if not status or not status.get("progress"):
            return
        report = Summary.from_json({name: status.get(name) for name in ("progress", "goodput")})
        with self._lock:
            before = self._chronicle.ledger
            self._chronicle.book(report.progress, report.goodput, self._now(), is_last=bool(status.get("finished")))
            has_changed = self._chronicle.ledger != before
        if has_changed:
            self.save()

    def note_failure(self, noticed: float) -> None:
        """Note when the failure that ends the current attempt was noticed. `noticed` is from time.monotonic."""
        self._noticed = self._clock_offset + noticed

    def add(
        self, replica: str, action: str, message: str, traceback: str = "", counted: bool = True, ago: float = 0.0
    ) -> None:
        """Record an incident of `ago` seconds ago with the end of its replica's log, before that is archived."""
        attempt = self._chronicle.attempt
        incident = Incident(
            time=time.time() - ago,
            attempt=attempt,
            replica=replica,
            action=action,
            message=_encodable(message[:MESSAGE_LENGTH]),
            counted=counted,
            traceback=_encodable(traceback),
            log=self._log(replica),
        )
        with self._lock:
            self._chronicle.add(incident)
            if action == RESTARTED:
                if self._noticed is not None:
                    self._chronicle.note_restart(self._noticed, self._now())
                self._noticed = None
                self._chronicle.begin_attempt(attempt + 1, incident.time)
        self.save()

    def stop(self, has_failed: bool = False) -> GoodputStatus | None:
        """Close the ledger at the end of the run, and return its totals, or None if no step was measured."""
        with self._lock:
            self._chronicle.stop(self._now(), has_failed)
        self.save()
        return self._chronicle.events.goodput

    def save(self) -> None:
        """Write the events."""
        with self._lock, suppress(OSError):
            private_writing.replace(self._folder / EVENTS, msgspec.json.encode(self._chronicle.events))

    def _now(self) -> float:
        return self._clock_offset + time.monotonic()

    def _log(self, replica: str) -> str:
        with suppress(SpecError):
            return printable_lines(bounded_reading.end(self._folder, f"logs/{replica}.log"), LOG_LINES, LINE_LENGTH)
        return ""


def _encodable(text: str) -> str:
    """Return the text without lone surrogates, which a file name in a message may hold and JSON cannot."""
    return text.encode(errors="replace").decode()
