"""The curves of the loss and the learning rate by step, in bounded memory and across restarts.

A `LossRecorder` thins the steps of one start of a script. Each point keeps its least and greatest value, so no spike is
lost. `joined` continues the curves with those of later starts. Where one of them repeats steps, it replaces that
stretch, and the loss that was discarded is kept beside it. A start whose own steps are not known is appended instead.

A step log that drops its old rows cannot give the whole curves. So `paceline observe` and the coordinator of the
launcher Command write theirs to `FILE`, which a reader prefers to the steps.csv beside it. Releases up to 0.5.0 have
stored curves over the time spent training, which are shown as such.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from functools import reduce
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from paceline.diagnosis.records.reported_step import MAX_OPTIMIZERS
from paceline.diagnosis.reports import status_answer
from paceline.diagnosis.reports.charts.downsampling import Curves, Point
from paceline_core.bounds import Count
from paceline_core.diagnosis.reported import ReportedCurves, continued

FILE = "loss.json"
BINS = 250  # Few and wide, so that most bins hold a step of every worker.
MAX_WORKERS = 8  # With more, only the curve of all workers together is drawn.
MAX_RESTARTS = 100  # The latest ones are marked.
MAX_DISCARDED = 10  # The latest stretches whose discarded loss is drawn.
LATEST = 1e11  # Maximum Unix time, and maximum step.
MAX_VALUE = 1e100  # Larger values do not fit on an axis.

Quantity = Literal["loss", "learning rate"]
Position = Annotated[float, Meta(ge=0, le=4 * LATEST)]  # A step, or seconds in the curves of an earlier release.
Value = Annotated[float, Meta(ge=-2 * MAX_VALUE, le=2 * MAX_VALUE)]
Points = Annotated[list[tuple[Position, Value, Value, Value]], Meta(max_length=BINS)]  # The fields of `Point`.


class Curve(Struct, frozen=True):
    """One quantity of one optimizer, for one worker or, if `worker` is None, for all."""

    quantity: Quantity
    optimizer: Annotated[int, Meta(ge=1, le=MAX_OPTIMIZERS)]
    worker: Annotated[int, Meta(ge=0, lt=MAX_WORKERS)] | None
    points: Points


class LossCurves(Struct, frozen=True):
    """The curves of one or more starts, which cover the positions after `begin` and up to `end`."""

    begin: Position = 0.0
    end: Position = msgspec.field(default=0.0, name="seconds")
    is_by_step: bool = False
    has_own_steps: bool = False  # The positions are the script's steps. Otherwise each start follows the one before.
    workers: Count = 0
    not_finite: Count = 0  # The number of such losses, which the curves leave out.
    restarts: Annotated[tuple[Position, ...], Meta(max_length=MAX_RESTARTS)] = ()
    repeated: Annotated[tuple[tuple[Position, Position], ...], Meta(max_length=MAX_RESTARTS)] = ()
    discarded: Annotated[tuple[Points, ...], Meta(max_length=MAX_DISCARDED)] = ()  # The first optimizer's loss.
    curves: tuple[Curve, ...] = ()
    reported: ReportedCurves = {}

    def points(self, quantity: Quantity, optimizer: int = 1, worker: int | None = None) -> list[Point]:
        """Return the points of one curve, or an empty list."""
        for curve in self.curves:
            if (curve.quantity, curve.optimizer, curve.worker) == (quantity, optimizer, worker):
                return [Point(*point) for point in curve.points]
        return []

    def with_restarts(self, steps: Iterable[float]) -> "LossCurves":
        """Return the curves with a restart marked at each of these steps that is within their range."""
        more = (step for step in steps if self.is_by_step and self.begin < step < self.end)
        return replace(self, restarts=tuple(sorted({*self.restarts, *more})[-MAX_RESTARTS:]))

    def to_json(self) -> dict[str, Any]:
        """Return the contents of `FILE`."""
        document: dict[str, Any] = msgspec.to_builtins(self)
        return document


class LossRecorder:
    """A recorder that builds one start's loss and learning-rate curves, step by step. Not thread-safe."""

    def __init__(self) -> None:
        self._curves = Curves(BINS, width=1.0)
        self._first: int | None = None
        self._last = 0
        self._workers = 0
        self._not_finite = 0
        self._restarts = deque[float](maxlen=MAX_RESTARTS)

    def add(self, worker: int, step: int, losses: Mapping[int, float], rates: Mapping[int, float]) -> None:
        """Add one worker's step. The values are by optimizer."""
        if not 0 < step <= LATEST:
            return
        if self._first is None:
            self._first = step
        position = step - self._first
        self._last = max(self._last, step)
        self._workers = max(self._workers, worker + 1)
        for number, loss in losses.items():
            if (value := for_axis(loss)) is None:
                self._not_finite += 1
                continue
            self._curves.add(("loss", number, None), position, value)
            if self._workers <= MAX_WORKERS:
                self._curves.add(("loss", number, worker), position, value)
        for number, rate in rates.items():
            if (value := for_axis(rate)) is not None:
                self._curves.add(("learning rate", number, None), position, value)

    def restarted(self) -> None:
        """Mark a restart after the latest step."""
        if self._first is not None:
            self._restarts.append(self._last)

    def curves(self) -> LossCurves:
        """Return the curves so far."""
        first = self._first or 1
        return LossCurves(
            begin=first - 1,
            end=self._last,
            is_by_step=True,
            has_own_steps=True,
            workers=self._workers,
            not_finite=self._not_finite,
            restarts=tuple(self._restarts),
            curves=_stored(self._curves, first - 0.5, self._last),  # The middle of a bin of one step is that step.
        )


def joined(*starts: LossCurves) -> LossCurves:
    """Join the curves of several starts, with a restart marked where each later one begins."""
    drawn = [each for each in starts if each.workers or each.reported]
    return reduce(_continued, drawn) if drawn else LossCurves(is_by_step=True, has_own_steps=True)


def _continued(earlier: LossCurves, later: LossCurves) -> LossCurves:
    has_own_steps = earlier.has_own_steps and later.has_own_steps
    shift = 0.0 if has_own_steps else min(earlier.end, LATEST) - later.begin
    resumed = later.begin + shift
    begin = min(earlier.begin, resumed)
    end = min(later.end + shift, 2 * LATEST)
    origin = begin + 0.5 * earlier.is_by_step
    merged = Curves(BINS, width=1.0) if earlier.is_by_step else Curves(BINS)
    for curves, offset, limit in ((earlier, 0.0, resumed), (later, shift, LATEST)):
        for curve in curves.curves:
            for position, *values in (each for each in curve.points if each[0] <= limit):
                mean, least, greatest = (for_axis(value) or 0.0 for value in values)
                point = Point(position + offset - origin, mean, least, greatest)
                merged.add_point((curve.quantity, curve.optimizer, curve.worker), point)
    discarded: Points = [point for point in earlier.points("loss") if point.time > resumed]
    repeated = [(resumed, earlier.end)] if resumed < earlier.end else []
    before = {name: [each for each in points if each[0] <= resumed] for name, points in earlier.reported.items()}
    after = {name: [(round(step + shift), each) for step, each in points] for name, points in later.reported.items()}
    return LossCurves(
        begin=begin,
        end=end,
        is_by_step=earlier.is_by_step,
        has_own_steps=has_own_steps,
        workers=max(earlier.workers, later.workers),
        not_finite=earlier.not_finite + later.not_finite,
        restarts=(*earlier.restarts, resumed, *(shift + each for each in later.restarts))[-MAX_RESTARTS:],
        repeated=(*earlier.repeated, *repeated, *later.repeated)[-MAX_RESTARTS:],
        discarded=tuple(each for each in (*earlier.discarded, discarded, *later.discarded) if each)[-MAX_DISCARDED:],
        curves=_stored(merged, origin, end),
        reported=continued(before, after),
    )


def _stored(curves: Curves, origin: float, end: float) -> tuple[Curve, ...]:
    """Return the curves whose bins begin at `origin`. The middle of the last bin may be after the `end`."""
    found = []
    for quantity, optimizer, worker in curves:
        points = curves.points((quantity, optimizer, worker))
        found.append(Curve(quantity, optimizer, worker, [p._replace(time=min(end, origin + p.time)) for p in points]))
    return tuple(found)


def stored(folder: Path, name: str = FILE) -> LossCurves | None:
    """Return the curves in a run folder's file, or None if there is no such file. Raises SpecError."""
    return status_answer.read_file(folder, name, lambda document: msgspec.convert(document, LossCurves))


def for_axis(value: float | None) -> float | None:
    """Return a value that is safe to plot: 0 if it is tiny, and None if it is huge or not finite."""
    if value is None or not abs(value) < MAX_VALUE:  # This also rejects NaN.
        return None
    return float(value) if abs(value) > 1 / MAX_VALUE else 0.0
