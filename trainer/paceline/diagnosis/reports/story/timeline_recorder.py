"""Measure a control server's timeline from the workers' steps, in bounded memory, and keep it in a file."""

import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import groupby, pairwise
from pathlib import Path
from typing import NamedTuple

import msgspec

from paceline.base.files import private_writing
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.diagnosis.reports.charts.downsampling import Curves, Point
from paceline.diagnosis.reports.loss_curves import for_axis
from paceline_core.bounds import MAX_COUNT
from paceline_core.diagnosis.reported import ReportedCurves, continued
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.story.events import LATEST
from paceline_core.story.timeline import (
    ALL_WORKERS,
    MAX_POINTS,
    MAX_SPANS,
    MAX_STALLS,
    MAX_WORKERS,
    Points,
    Span,
    StallStacks,
    Timeline,
)

FILE = "timeline.json"  # A list of timelines, oldest first.
FIRST_LOCAL_ATTEMPT = 1  # A local run numbers its attempts as their folders are named. A cluster begins with 0.
SAVE_SECONDS = 2.0
# A gap between two steps is a pause if it exceeds both this time and this multiple of a typical step.
PAUSE_SECONDS = 1.0
PAUSE_STEPS = 3.0
SMOOTHING = 0.2  # The weight of each new step in the typical step time.
SAME_STALL_SECONDS = 10.0  # Stacks that follow each other within this time belong to one stall.
STACKS_LENGTH = 20_000  # Characters.
LOSS = "loss"


class TimelineSample(NamedTuple):
    """The values of one worker's step that the timeline needs. `time` is the Unix time of its end."""

    time: float
    step: int
    wall: float
    latency: float
    loss: float | None


class TimelineRecorder:
    """The growing timeline of one control server. Any thread may call its methods.

    With a `folder`, `save` writes it there. With `appends`, it follows the timelines that the folder already has.
    """

    def __init__(self, attempt: int, began: float, folder: str | None = None, appends: bool = False) -> None:
        self._attempt = attempt
        self._began = began
        self._file = Path(folder, FILE) if folder else None
        self._earlier = _read(self._file) if self._file and appends else []
        self._lock = threading.Lock()  # Guards the rest.
        self._curves = Curves(MAX_POINTS)
        self._workers = 0
        self._spans: list[Span] = []
        self._typical = 0.0  # Seconds of a step.
        self._stalls: list[StallStacks] = []
        self._reported: ReportedCurves = {}
        self._updated = began
        self._saved = (0.0, 0.0)  # When it was last saved, and the `_updated` of that version.

    def add_steps(self, worker: int, rows: Sequence[ReportedStep], reported: ReportedCurves | None = None) -> None:
        """Add the steps and the values that a worker has reported."""
        if reported:
            with self._lock:
                self._reported = continued(self._reported, reported)
                self._updated = time.time()
        self.add(
            worker, [TimelineSample(row.time, row.version, row.wall, row.latency, row.losses().get(1)) for row in rows]
        )

    def add(self, worker: int, samples: Sequence[TimelineSample]) -> None:
        """Add some consecutive steps of one worker."""
        samples = [each for each in samples if 0 <= each.time <= LATEST and each.step <= MAX_COUNT]
        if not samples:
            return
        with self._lock:
            self._updated = time.time()
            self._workers = max(self._workers, worker + 1)
            width = self._curves.width
            for _, in_one_bin in groupby(samples, key=lambda each: (each.time - self._began) // width):
                self._add_to_curves(worker, list(in_one_bin))
            for sample in samples:
                self._extend_spans(sample)

    def stalled(self, stacks: str) -> None:
        """Record the stacks of a stall that is going on."""
        with self._lock:
            now = self._updated = time.time()
            earlier = [stall for stall in self._stalls if stall.time < now - SAME_STALL_SECONDS]
            self._stalls = [*earlier, StallStacks(now, stacks[:STACKS_LENGTH])][-MAX_STALLS:]

    def timeline(self, continues_numbering: bool) -> Timeline:
        """Return the timeline so far."""
        with self._lock:
            is_small = self._workers <= MAX_WORKERS
            names = [f"worker-{rank}" for rank in range(self._workers)] if is_small else [ALL_WORKERS]
            return Timeline(
                attempt=self._attempt,
                began=self._began,
                updated=self._updated,
                continues_numbering=continues_numbering,
                spans=tuple(self._spans),
                loss=self._points(LOSS),
                latency={name: points for name in names if (points := self._points(name))},
                stalls=tuple(self._stalls),
                reported=self._reported,
            )

    def encoded(self, continues_numbering: bool) -> bytes:
        """Return the contents of `FILE`."""
        return msgspec.json.encode([*self._earlier, self.timeline(continues_numbering)])

    def save(self, continues_numbering: bool, is_final: bool = False) -> None:
        """Write the file if the timeline has changed, but only now and then unless it is final. Errors are ignored."""
        saved_at, version = self._saved
        now = time.monotonic()
        if self._file and self._updated != version and (is_final or now >= saved_at + SAVE_SECONDS):
            self._saved = now, self._updated
            with suppress(OSError):
                private_writing.replace(self._file, self.encoded(continues_numbering))

    def _add_to_curves(self, worker: int, samples: Sequence[TimelineSample]) -> None:
        seconds = samples[-1].time - self._began
        latencies = [each.latency for each in samples]
        self._add_point(ALL_WORKERS, seconds, latencies)
        if self._workers <= MAX_WORKERS:
            self._add_point(f"worker-{worker}", seconds, latencies)
        self._add_point(LOSS, seconds, [each.loss for each in samples])

    def _add_point(self, name: str, seconds: float, values: Sequence[float | None]) -> None:
        if finite := [value for value in map(for_axis, values) if value is not None]:
            self._curves.add_point(name, Point(seconds, sum(finite) / len(finite), min(finite), max(finite)))

    def _extend_spans(self, sample: TimelineSample) -> None:
        last = self._spans[-1] if self._spans else None
        if last is not None and sample.time <= last.end:
            return  # Another worker has reported a later step.
        if last is not None and sample.time - last.end <= max(PAUSE_SECONDS, PAUSE_STEPS * self._typical):
            self._spans[-1] = Span(last.start, sample.time, last.first_step, max(last.last_step, sample.step))
        else:
            self._spans.append(Span(sample.time, sample.time, sample.step, sample.step))
        # A step that includes a pause must not make later pauses look typical.
        wall = min(sample.wall, PAUSE_STEPS * self._typical) if self._typical > 0 else sample.wall
        self._typical += (wall - self._typical) * (SMOOTHING if self._typical > 0 else 1.0)
        if len(self._spans) > MAX_SPANS:
            self._drop_shortest_pause()

    def _drop_shortest_pause(self) -> None:
        pauses = [after.start - before.end for before, after in pairwise(self._spans)]
        index = pauses.index(min(pauses))
        before, after = self._spans[index : index + 2]
        self._spans[index : index + 2] = [Span(before.start, after.end, before.first_step, after.last_step)]

    def _points(self, name: str) -> Points:
        """Return a curve with five significant digits, which keeps the record's pieces small."""
        return tuple(
            (min(LATEST, round(point.time, 3)), _short(point.mean), _short(point.least), _short(point.greatest))
            for point in self._curves.points(name)
        )


def of_process(launch: ProcessSettings) -> TimelineRecorder:
    """Return the recorder for a server or coordinator that starts now. Only the control server's has a file."""
    folder = (launch.report or launch.output) if launch.is_control_server else None
    attempt = (launch.attempt or 0) if launch.report else FIRST_LOCAL_ATTEMPT
    return TimelineRecorder(attempt, time.time(), folder, appends=launch.in_place)


def _short(value: float) -> float:
    return float(f"{value:.5g}")


def _read(file: Path) -> list[Timeline]:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=list[Timeline])
    return []
