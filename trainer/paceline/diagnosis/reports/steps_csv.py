"""Aggregate a steps.csv of any length into curves and totals. Invalid lines are skipped and counted."""

import csv
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, takewhile
from pathlib import Path

from msgspec.structs import replace

from paceline.base.files import bounded_reading
from paceline.base.terminal.text import printable
from paceline.diagnosis.analysis.step_log import OPTIMIZER_COLUMNS
from paceline.diagnosis.reports import loss_curves
from paceline.diagnosis.reports.charts.downsampling import MAX_BINS, Curves
from paceline.diagnosis.reports.loss_curves import LATEST, LossCurves, LossRecorder, for_axis
from paceline_core.diagnosis import advice
from paceline_core.diagnosis.attribution import PHASES, WAITING, by_wait, own_seconds

FILE = "steps.csv"
MAX_POINTS = 200_000  # Limit for all workers' curves of one metric together.
MIN_BINS = 50
UNFINISHED = 10_000  # Maximum number of steps to buffer until every worker has made them.
MAX_WORKERS = 20_000  # Maximum number of workers to track.
MAX_UNKNOWN = 1000  # The same limit if the world size is unknown.
MAX_REASONS = 20  # Maximum number of distinct rejection reasons.
LONGEST = 1e9  # Maximum duration, in seconds.
MAX_COUNT = 10**9
HEAT_MAP_BINS = 80
LAST_STEPS = 1000  # Recent steps to keep per worker.
Row = Mapping[str, str]
Outages = Sequence[tuple[float, float]]  # As Unix times.


@dataclass
class WorkerSteps:
    """One worker's totals over the whole run."""

    steps: int = 0
    wall: float = 0.0  # seconds
    latency: float = 0.0
    lag: float = 0.0
    phases: Counter[str] = field(default_factory=Counter)  # seconds
    staleness: Counter[tuple[int, bool]] = field(default_factory=Counter)  # gradients by staleness and acceptance
    rejected: Counter[str] = field(default_factory=Counter)  # gradients by reason


class StepCurves:
    """The aggregated steps of one run. `curves` is keyed by (metric, worker), for latency, lag and staleness."""

    def __init__(self, world_size: int | None, rounds: bool, outages: Outages = ()) -> None:
        world_size = world_size or MAX_UNKNOWN
        self.workers: dict[int, WorkerSteps] = {}
        self.curves = Curves(max(MIN_BINS, min(MAX_BINS, MAX_POINTS // max(1, world_size))))
        self.losses = LossRecorder()
        self.loss_over_time = Curves(loss_curves.BINS)  # The first optimizer's.
        self.own = Curves(min(HEAT_MAP_BINS, self.curves.most), width=1.0)  # Own work by worker, over steps.
        self.first_step: int | None = None  # The step at which `own` begins.
        self.began: float | None = None  # Unix time at which the first step began.
        self.seconds = 0.0  # Time from `began` to the end of the last step.
        self.rounds = 0  # Steps that every worker made.
        self.before = 0  # Updates made before the checkpoint that the run resumed from.
        self.unreadable = 0  # Number of invalid lines.
        self.latest = defaultdict[int, deque[tuple[float, float]]](lambda: deque(maxlen=LAST_STEPS))  # by worker
        self._reasons: set[str] = set()
        self._outages = outages
        self._world_size = world_size
        self._has_rounds = rounds and world_size > 1
        self._waits: dict[int, dict[int, float]] = {}  # step -> worker -> seconds

    def add(self, row: Row) -> None:
        """Add one row. For an invalid row, raise KeyError or ValueError before anything is counted."""
        worker = _count(row["worker"], min(self._world_size, MAX_WORKERS) - 1)
        step = _count(row["step"])
        staleness = _count(row["staleness"] or "0")
        version = _count(row.get("version") or "0")
        at = number(row["time"], LATEST)
        wall = number(row["wall"])
        latency = number(row["latency"] or "0")
        phases = {phase: number(row.get(phase) or "0") for phase in PHASES}
        losses, rates = _optimizers(row)
        reason = self._reason(row["reason"])
        if self.began is None:
            self.began = at - wall
            self.before = max(0, version - 1)
        time = at - self.began
        self.seconds = max(self.seconds, time)
        if worker not in self.workers:
            self.workers[worker] = WorkerSteps()
        totals = self.workers[worker]
        totals.staleness[staleness, not reason] += 1
        if reason:
            totals.rejected[reason] += 1
        self.losses.add(worker, step, losses, rates)
        if (plotted := for_axis(losses.get(1))) is not None:
            self.loss_over_time.add("loss", time, plotted)
        if totals.steps and any(min(at, until) - max(at - wall, since) > wall / 2 for since, until in self._outages):
            return  # Its time is an incident's.
        totals.steps = totals.steps + 1
        totals.wall = totals.wall + wall
        totals.latency = totals.latency + latency
        totals.phases.update(phases)
        if worker <= advice.MAX_WORKERS:
            self.latest[worker].append(advice.split(wall, phases))
        self.curves.add(("latency", worker), time, latency)
        self.curves.add(("staleness", worker), time, staleness)
        self.add_own(worker, step, own_seconds(phases))
        if self._has_rounds:
            self._wait(step, worker, sum(phases[p] for p in WAITING), wall, time)

    def add_own(self, worker: int, step: int, seconds: float) -> None:
        """Record how long a worker's own work took in a step."""
        if self.first_step is None:
            self.first_step = step
        self.own.add(worker, step - self.first_step, seconds)

    def _reason(self, text: str) -> str:
        reason = printable(text, 40)
        if reason and len(self._reasons) < MAX_REASONS:
            self._reasons.add(reason)
        return reason if not reason or reason in self._reasons else "other"

    def _wait(self, step: int, worker: int, seconds: float, wall: float, time: float) -> None:
        waits = self._waits.setdefault(step, {})
        waits[worker] = seconds
        if len(waits) == self._world_size:
            del self._waits[step]
            self.rounds += 1
            for rank, lag in by_wait(waits, wall, time).lags.items():
                self.workers[rank].lag += lag
                self.curves.add(("lag", rank), time, lag)
        elif len(self._waits) > UNFINISHED:
            del self._waits[next(iter(self._waits))]


def _optimizers(row: Row) -> tuple[dict[int, float], dict[int, float]]:
    """Return a row's losses and learning rates, by optimizer. Raises ValueError."""
    losses = {number: float(row[name]) for number, (name, _) in OPTIMIZER_COLUMNS.items() if row.get(name)}
    rates = {number: float(row[name]) for number, (_, name) in OPTIMIZER_COLUMNS.items() if row.get(name)}
    return losses, rates


def read(folder: Path, world_size: int | None, rounds: bool, outages: Outages = ()) -> StepCurves:
    """Read a run's steps, which are empty if the file is missing. Raises SpecError if it is not a regular file.

    `world_size` is None if it is unknown. `rounds` means that the workers advance in lockstep. The times of
    steps during the `outages` are left out.
    """
    steps = StepCurves(world_size, rounds, outages)
    for row in rows(folder):
        try:
            steps.add(row)
        except (KeyError, ValueError):
            steps.unreadable += 1  # A killed run can leave a partial line.
    return steps


def archived_losses(folder: Path, has_own_steps: Callable[[int], bool]) -> Iterator[LossCurves]:
    """Yield the curves of each earlier attempt of a local run, by step. Raises SpecError."""
    for attempt in takewhile(lambda number: (folder / f"attempt-{number}").is_dir(), count(1)):
        stored = loss_curves.stored(folder, f"attempt-{attempt}/{loss_curves.FILE}")
        if stored is None or not stored.is_by_step:
            stored = replace(read_losses(folder, f"attempt-{attempt}/{FILE}"), has_own_steps=has_own_steps(attempt))
        yield stored


def read_losses(folder: Path, name: str = FILE, until: float = LATEST) -> LossCurves:
    """Read only the curves of a step log, up to a Unix time. Raises SpecError."""
    recorder = LossRecorder()
    for row in rows(folder, name):
        with suppress(KeyError, ValueError):
            worker = _count(row["worker"], MAX_WORKERS)
            if number(row["time"], LATEST) <= until:
                recorder.add(worker, _count(row["step"]), *_optimizers(row))
    return recorder.curves()


def rows(folder: Path, name: str = FILE) -> Iterator[Row]:
    """Yield each line as a dict keyed by the header. An unreadable line yields an empty dict."""
    file = bounded_reading.opened(folder, name)
    if file is None:
        return
    with file:
        lines = bounded_reading.lines(file)
        names = _fields(next(lines, None))
        for line in lines:
            yield dict(zip(names, _fields(line), strict=False))


def _fields(line: str | None) -> list[str]:
    try:
        return next(csv.reader([line]), []) if line else []
    except csv.Error:
        return []


def number(text: str, most: float = LONGEST) -> float:
    """Parse a number from 0 to `most`. Raises ValueError."""
    value = float(text)
    if not 0 <= value <= most:  # This also rejects NaN.
        raise ValueError(f"{value} is out of range (limit {most})")
    return value


def _count(text: str, most: int = MAX_COUNT) -> int:
    value = int(text)
    if not 0 <= value <= most:
        raise ValueError(f"{value} is out of range (limit {most})")
    return value
