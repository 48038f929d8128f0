"""Keep the attempts and incidents of a local run in its folder, from which `describe` and `report` tell its story."""

import time
from contextlib import suppress
from pathlib import Path

import msgspec

from paceline.base.files import bounded_reading, private_writing
from paceline.base.terminal.text import printable_lines
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.diagnosis.reports.story.timeline_recorder import FIRST_LOCAL_ATTEMPT
from paceline_core.errors import SpecError
from paceline_core.story import events
from paceline_core.story.events import MESSAGE_LENGTH, RESTARTED, Attempt, Events, Incident

LOG_LINES = 100
LINE_LENGTH = 500
MAX_EXPLAINED = 100  # The latest incidents keep their logs.


class RunEvents:
    """The events of one run, which began at the Unix time `started`. The run continues if they cannot be saved."""

    def __init__(self, folder: Path, started: float) -> None:
        self._folder = folder
        self._events = Events((Attempt(FIRST_LOCAL_ATTEMPT, started),))

    def add(self, replica: str, action: str, message: str, traceback: str = "", counted: bool = True) -> None:
        """Record an incident with the end of its replica's log. Call this before the attempt's files are archived."""
        now = time.time()
        attempt = self._events.attempts[-1].number
        incident = Incident(
            time=now,
            attempt=attempt,
            replica=replica,
            action=action,
            message=_encodable(message[:MESSAGE_LENGTH]),
            counted=counted,
            traceback=_encodable(traceback),
            log=self._log(replica),
        )
        following = (Attempt(attempt + 1, now),) if action == RESTARTED else ()
        known = events.merged(self._events, Events(following, (incident,)))
        earlier = (msgspec.structs.replace(each, traceback="", log="") for each in known.incidents[:-MAX_EXPLAINED])
        self._events = Events(known.attempts, (*earlier, *known.incidents[-MAX_EXPLAINED:]))
        self.save()

    def save(self) -> None:
        """Write the events."""
        with suppress(OSError):
            private_writing.replace(self._folder / EVENTS, msgspec.json.encode(self._events))

    def _log(self, replica: str) -> str:
        with suppress(SpecError):
            return printable_lines(bounded_reading.end(self._folder, f"logs/{replica}.log"), LOG_LINES, LINE_LENGTH)
        return ""


def _encodable(text: str) -> str:
    """Return the text without lone surrogates, which a file name in a message may hold and JSON cannot."""
    return text.encode(errors="replace").decode()
