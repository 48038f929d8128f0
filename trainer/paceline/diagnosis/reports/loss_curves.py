"""The curves of the loss and the learning rate, in bounded memory and across restarts.

A `LossRecorder` thins the steps of one attempt. Each point keeps its least and greatest value, so no spike is lost.
`joined` appends the curves of later attempts, without the pauses between them, and marks where each begins.

A step log that drops its old rows cannot give the whole curves. So `paceline observe` and the coordinator of the
launcher Command write theirs to `FILE`, which a reader prefers to the steps.csv beside it.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline.diagnosis.records.reported_step import MAX_OPTIMIZERS
from paceline.diagnosis.reports.charts.downsampling import Curves, Point
from paceline_core.bounds import Count
from paceline_core.errors import SpecError

FILE = "loss.json"
BINS = 250  # Few and wide, so that most bins hold a step of every worker.
MAX_WORKERS = 8  # With more, only the curve of all workers together is drawn.
MAX_RESTARTS = 100  # The latest ones are marked.
LATEST = 1e11  # Maximum Unix time.
MAX_VALUE = 1e100  # Larger values do not fit on an axis.

Quantity = Literal["loss", "learning rate"]
Seconds = Annotated[float, Meta(ge=0, le=4 * LATEST)]
Value = Annotated[float, Meta(ge=-2 * MAX_VALUE, le=2 * MAX_VALUE)]


class Curve(Struct, frozen=True):
    """One quantity of one optimizer, for one worker or, if `worker` is None, for all."""

    quantity: Quantity
    optimizer: Annotated[int, Meta(ge=1, le=MAX_OPTIMIZERS)]
    worker: Annotated[int, Meta(ge=0, lt=MAX_WORKERS)] | None
    points: Annotated[list[tuple[Seconds, Value, Value, Value]], Meta(max_length=BINS)]  # The fields of `Point`.


class LossCurves(Struct, frozen=True):
    """The curves of one or more attempts. Their times are in seconds, and the first began at the Unix time `began`."""

    began: Seconds = 0.0
    seconds: Seconds = 0.0
    workers: Count = 0
    not_finite: Count = 0  # The number of such losses, which the curves leave out.
    restarts: Annotated[tuple[Seconds, ...], Meta(max_length=MAX_RESTARTS)] = ()
    curves: tuple[Curve, ...] = ()

    def points(self, quantity: Quantity, optimizer: int = 1, worker: int | None = None) -> list[Point]:
        """Return the points of one curve, or an empty list."""
        for curve in self.curves:
            if (curve.quantity, curve.optimizer, curve.worker) == (quantity, optimizer, worker):
                return [Point(*point) for point in curve.points]
        return []

    def with_restarts(self, times: Iterable[float]) -> "LossCurves":
        """Return one attempt's curves with a restart marked at each of these Unix times that is within their range."""
        more = (time - self.began for time in times if 0 < time - self.began < self.seconds)
        return msgspec.structs.replace(self, restarts=tuple(sorted({*self.restarts, *more})[-MAX_RESTARTS:]))

    def to_json(self) -> dict[str, Any]:
        """Return the contents of `FILE`."""
        document: dict[str, Any] = msgspec.to_builtins(self)
        return document


class LossRecorder:
    """A recorder that builds one training's loss and learning-rate curves, step by step. Not thread-safe."""

    def __init__(self) -> None:
        self._curves = Curves(BINS)
        self._began: float | None = None
        self._seconds = 0.0
        self._workers = 0
        self._not_finite = 0
        self._restarts = deque[float](maxlen=MAX_RESTARTS)

    def add(
        self, worker: int, ended: float, wall: float, losses: Mapping[int, float], rates: Mapping[int, float]
    ) -> None:
        """Add a step that took `wall` seconds until the Unix time `ended`. The values are by optimizer."""
        if not 0 <= wall <= ended <= LATEST:
            return
        if self._began is None:
            self._began = ended - wall
        time = ended - self._began
        self._seconds = max(self._seconds, time)
        self._workers = max(self._workers, worker + 1)
        for number, loss in losses.items():
            if (value := for_axis(loss)) is None:
                self._not_finite += 1
                continue
            self._curves.add(("loss", number, None), time, value)
            if self._workers <= MAX_WORKERS:
                self._curves.add(("loss", number, worker), time, value)
        for number, rate in rates.items():
            if (value := for_axis(rate)) is not None:
                self._curves.add(("learning rate", number, None), time, value)

    def restarted(self) -> None:
        """Mark a restart after the latest step."""
        if self._began is not None:
            self._restarts.append(self._seconds)

    def append(self, later: LossCurves) -> None:
        """Continue with the curves of a later attempt."""
        if not later.workers:
            return
        self.restarted()
        if self._began is None:
            self._began = later.began
        offset = self._seconds
        self._restarts.extend(offset + time for time in later.restarts)
        self._seconds = offset + later.seconds
        self._workers = max(self._workers, later.workers)
        self._not_finite += later.not_finite
        for curve in later.curves:
            for time, *values in curve.points:
                mean, least, greatest = (for_axis(value) or 0.0 for value in values)
                point = Point(offset + time, mean, least, greatest)
                self._curves.add_point((curve.quantity, curve.optimizer, curve.worker), point)

    def curves(self) -> LossCurves:
        """Return the curves so far."""
        curves = tuple(
            Curve(quantity, optimizer, worker, list(self._curves.points((quantity, optimizer, worker))))
            for quantity, optimizer, worker in self._curves
        )
        restarts = tuple(self._restarts)
        return LossCurves(self._began or 0.0, self._seconds, self._workers, self._not_finite, restarts, curves)


def joined(*attempts: LossCurves) -> LossCurves:
    """Concatenate the curves of several attempts, with a restart marked between each two."""
    recorder = LossRecorder()
    for attempt in attempts:
        recorder.append(attempt)
    return recorder.curves()


def stored(folder: Path, name: str = FILE) -> LossCurves | None:
    """Return the curves in a run folder's file, or None if there is no such file. Raises SpecError."""
    document = bounded_reading.json_object(folder, name)
    try:
        return None if document is None else joined(msgspec.convert(document, LossCurves))
    except msgspec.ValidationError as error:
        raise SpecError([f"{folder / name}: cannot be read: {printable(str(error))}"]) from None


def for_axis(value: float | None) -> float | None:
    """Return a value that is safe to plot: 0 if it is tiny, and None if it is huge or not finite."""
    if value is None or not abs(value) < MAX_VALUE:  # This also rejects NaN.
        return None
    return float(value) if abs(value) > 1 / MAX_VALUE else 0.0
