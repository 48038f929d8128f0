"""Keep the events and the ledger of a training that has no operator: a local run or an observed job."""

from msgspec.structs import replace

from paceline_core.diagnosis.attempt_progress import AttemptProgress
from paceline_core.diagnosis.ledger import Ledger, RestartTimes, Stage, account, failed
from paceline_core.diagnosis.time_spent import TimeSpent
from paceline_core.status import GoodputStatus
from paceline_core.story import events
from paceline_core.story.events import RESTARTED, Attempt, Events, Incident

MAX_EXPLAINED = 100  # The latest incidents keep their logs.


class Chronicle:
    """The events of one training since its first attempt. Times are Unix times. Not thread-safe."""

    def __init__(self, attempt: int, started: float) -> None:
        self.ledger = Ledger(started, Stage.STARTUP)
        self._events = Events((Attempt(attempt, started),))
        self._attempt_count = 1

    @property
    def attempt(self) -> int:
        """Return the number of the current attempt."""
        return self._events.attempts[-1].number

    @property
    def events(self) -> Events:
        """Return the events, with the ledger."""
        return replace(self._events, ledger=self.ledger, attempt_count=self._attempt_count)

    def book(self, progress: AttemptProgress | None, goodput: GoodputStatus | None, now: float, is_last: bool) -> None:
        """Add a status of the current attempt to the ledger. A last one was written at an unknown earlier time."""
        if progress is not None:
            report = TimeSpent.of_progress(progress, goodput, None if is_last else now, self.attempt)
            self.ledger = account(self.ledger, Stage.TRAINING, now, report)

    def add(self, incident: Incident) -> None:
        """Record an incident of the current attempt."""
        known = events.merged(self._events, Events(incidents=(incident,)))
        earlier = (replace(each, traceback="", log="") for each in known.incidents[:-MAX_EXPLAINED])
        self._events = Events(known.attempts, (*earlier, *known.incidents[-MAX_EXPLAINED:]))
        if incident.action == RESTARTED:
            self.ledger = account(self.ledger, Stage.RESTART, incident.time)

    def note_restart(self, noticed: float, stopped: float) -> None:
        """Record when the current attempt's failure was noticed, and when its processes had ended.

        The next attempt begins at once, because there is no backoff, and no pod to wait for.
        """
        restart = RestartTimes(self.attempt, round(noticed, 3))
        self.ledger = self.ledger.with_restart(
            restart.advanced(stopped, has_stopped=True, is_released=True, is_running=True)
        )

    def begin_attempt(self, number: int, now: float) -> None:
        """Record the start of another attempt."""
        self._events = events.merged(self._events, Events((Attempt(number, now),)))
        self._attempt_count += 1

    def stop(self, now: float, has_failed: bool = False) -> None:
        """Close the ledger at the end of the training."""
        self.ledger = account(failed(self.ledger) if has_failed else self.ledger, Stage.STOPPED, now)
