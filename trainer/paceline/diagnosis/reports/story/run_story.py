"""Read the story of a run folder, which a local run has written or `paceline report` has downloaded from a record.

The folder's `EVENTS` has the attempts, the incidents and the ledger, and each attempt's folder has its timelines.
`paceline observe` writes no timelines, and earlier releases may write neither, so what is missing is rebuilt from the
result and the step logs.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import count, takewhile
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline.diagnosis.reports import steps_csv
from paceline.diagnosis.reports.story import timeline_recorder
from paceline.diagnosis.reports.story.timeline_recorder import FIRST_LOCAL_ATTEMPT, TimelineRecorder, TimelineSample
from paceline_core.errors import SpecError
from paceline_core.result import Failure, Result
from paceline_core.story import story
from paceline_core.story.events import (
    FAILED,
    LATEST,
    MAX_INCIDENTS,
    REPLACED,
    RESTARTED,
    Attempt,
    Events,
    Incident,
)
from paceline_core.story.story import Story
from paceline_core.story.timeline import Timeline

EVENTS = "events.json"
T = TypeVar("T")


def read(folder: Path, name: str, result: Result) -> Story:
    """Return the story of the training with this name, run folder and result. Raises SpecError."""
    events = stored_events(folder)
    timelines = list(_timelines(folder, events, result))
    started = _started(result)
    events = events or events_of(result, started)
    if not events.result and result.result != Result().result:
        seconds = result.duration_seconds
        ended = None if started is None or seconds is None else _time(started + seconds)
        events = replace(events, result=result.result, message=result.failure, ended=ended)
    return story.tell(name, events, timelines)


def archived_timelines(folder: Path, events: Events) -> list[Timeline]:
    """Return the timelines of a local run's earlier attempts. Raises SpecError."""
    return [each for each in _timelines(folder, events, Result()) if each.attempt < events.attempts[-1].number]


def stored_events(folder: Path) -> Events | None:
    """Return the events in a run folder, or None if it has none. Raises SpecError."""
    return decoded(folder, EVENTS, Events)


def events_of(result: Result, started: float | None) -> Events:
    """Return the events that a result implies, given its start as Unix time."""
    if started is None:
        return Events()
    attempts = [Attempt(FIRST_LOCAL_ATTEMPT, started)]
    incidents = []
    for restart in result.restarts[-MAX_INCIDENTS:]:
        time = _time(started + restart.seconds)
        action = REPLACED if restart.alone else RESTARTED
        incidents.append(Incident(time, attempts[-1].number, restart.replica, action, restart.message))
        if not restart.alone:
            attempts.append(Attempt(attempts[-1].number + 1, time))
    if result.result == "Failed" and result.failure:
        error = result.error
        if error is None:  # An observed job has only an explanation.
            ranks = result.explanation.workers if result.explanation else ()
            error = Failure(f"worker-{ranks[0]}" if ranks else "")
        time = _time(started + (result.duration_seconds or 0.0))
        last = Incident(time, attempts[-1].number, error.replica, FAILED, result.failure, traceback=error.traceback)
        incidents.append(last)
    return Events(tuple(attempts), tuple(incidents))


def _timelines(folder: Path, events: Events | None, result: Result) -> Iterator[Timeline]:
    """Yield the timelines of the archived attempts and of the latest one."""
    archives = list(takewhile(lambda name: (folder / name).is_dir(), (f"attempt-{n}/" for n in count(1))))
    for attempt, prefix in enumerate([*archives, ""], FIRST_LOCAL_ATTEMPT):
        stored = decoded(folder, prefix + timeline_recorder.FILE, list[Timeline])
        if stored is None and events is None:
            yield from _of_step_log(folder, prefix + steps_csv.FILE, attempt)
        elif stored is None and events and events.attempts and result.observed_attempt:
            yield from _of_step_log(folder, steps_csv.FILE, result.observed_attempt)
        for timeline in stored or ():  # The processes of a local run do not know their attempt's number.
            yield replace(timeline, attempt=attempt) if archives else timeline


def _of_step_log(folder: Path, name: str, attempt: int) -> list[Timeline]:
    recorder = None
    for row in steps_csv.rows(folder, name):
        with suppress(KeyError, ValueError):
            time = steps_csv.number(row["time"], LATEST)
            wall = steps_csv.number(row["wall"])
            loss = float(row["loss"]) if row.get("loss") else None
            sample = TimelineSample(
                time, max(0, int(row["version"])), wall, steps_csv.number(row["latency"] or "0"), loss
            )
            recorder = recorder or TimelineRecorder(attempt, max(0.0, time - wall))
            recorder.add(max(0, int(row["worker"])), [sample])
    if recorder is None:
        return []
    # Of the releases that stored no timelines, only paceline.distribute() has continued the numbering.
    spans = recorder.timeline(continues_numbering=False).spans
    return [recorder.timeline(continues_numbering=bool(spans) and spans[0].first_step > 1)]


def _started(result: Result) -> float | None:
    with suppress(ValueError, OverflowError):  # A run that has not ended has no result.
        return _time(datetime.fromisoformat(result.started or "").timestamp())
    return None


def _time(value: float) -> float:
    """Return a Unix time within the range that can be shown. A run folder may come from anywhere."""
    return value if 0 <= value <= LATEST else 0.0


def decoded(folder: Path, name: str, kind: type[T]) -> T | None:
    """Decode a run folder's file as `kind`, or return None if there is no such file. Raises SpecError."""
    data = bounded_reading.whole(folder, name, bounded_reading.MAX_JSON)
    try:
        return None if data is None else msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, RecursionError) as error:
        raise SpecError([f"{folder / name}: cannot be read: {printable(str(error))}"]) from None
