"""Number a start's steps as its script does, and follow its progress and its saves.

The probe of a script that Paceline only measures counts from the start of its process, and rank 0 reports the evidence
of where the script has resumed. All ranks' reports are held back until that is judged, which is normally at once. Their
steps are then renumbered, so that the status, the step log, the curves and the messages all have the script's own.
"""

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from types import MappingProxyType
from typing import Any, NamedTuple

from paceline.base.terminal.text import printable
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline_core.bounds import GREATEST
from paceline_core.diagnosis import resume
from paceline_core.diagnosis.attempt_progress import AttemptProgress, SavedWeights, SlowLine, StepOrigin, Unsaved
from paceline_core.diagnosis.health import HealthReason, HealthWarning
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.resume import FirstStep, StartingPoint
from paceline_core.diagnosis.script_progress import (
    LEAST_SECONDS,
    LOCATION_LENGTH,
    STAGING_PREFIX,
    TIME_SHARE,
    WARNING_LENGTH,
    Framework,
    ScriptProgress,
    SeenSave,
)
from paceline_core.diagnosis.time_spent import DELIVERY_SECONDS

HOLD_SECONDS = 10.0  # The longest wait for rank 0's evidence, or for the ledger of the earlier attempts.
RECENT_STEPS = 200
NOISE_STEPS = 20
EarlierLedger = Callable[[], Ledger | None]  # It returns None while nothing is known about the earlier attempts.


class WorkerReport(NamedTuple):
    """The steps, the facts and the reported values of one report."""

    worker: int
    rows: Sequence[ReportedStep]
    facts: WorkerFacts | None
    values: Mapping[str, Sequence[tuple[int, float]]] = MappingProxyType({})


class StepClock:
    """The time between a start's first step and its last, and the time since. `now` is from time.monotonic."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.last: float | None = None  # When the last step ended.
        self._first: dict[int, float] = {}  # When each worker's first step ended, on its own clock.

    def add(self, worker: int, rows: Sequence[ReportedStep], now: float) -> None:
        """Add steps that have just arrived.

        A step is reported up to a few seconds late, so the report that has come soonest tells when the steps ended.
        """
        seconds = min(rows[-1].time - self._first.setdefault(worker, rows[0].time), 1e9)
        if self.last is None or seconds >= self.seconds:
            expected = now if self.last is None else self.last + seconds - self.seconds
            self.last = max(now - DELIVERY_SECONDS, min(now, expected))
            self.seconds = max(0.0, seconds)


class ProgressTracker:
    """The progress of one start of a job. The caller must serialize all calls. `now` is from time.monotonic."""

    def __init__(self, job: Job, earlier: EarlierLedger) -> None:
        self._job = job
        self._earlier = earlier
        self._clock = StepClock()
        self._resume: StartingPoint | None = None
        self._previous_step: int | None = None
        self._evidence: ScriptProgress | None = None
        self._evidence_at = 0.0
        self._has_heard_rank_0 = False
        self._held: list[WorkerReport] = []
        self._held_since = 0.0
        self._steps: dict[int, int] = {}  # Each worker's last one, as it has counted.
        self._ended_after: int | None = 0
        self._lost_work: list[HealthWarning] = []
        self._earlier_ledger: Ledger | None = None  # If this start follows another one.
        # Of rank 0. A save may be reported after its next step.
        self._recent = deque[ReportedStep](maxlen=RECENT_STEPS)
        self._next_steps: dict[int, FirstStep] = {}  # By the step before: that of a save, or 0.
        self._is_measured_only = False
        self._slow_lines: tuple[SlowLine, ...] = ()

    @property
    def first_step(self) -> int:
        """Return the number that is added to the probe's steps."""
        return self._resume.first_step if self._resume else 0

    @property
    def has_own_steps(self) -> bool:
        """Return True if the step at which the script has started is known."""
        return self._resume is not None and self._resume.origin is not StepOrigin.UNKNOWN

    @property
    def total_steps(self) -> int | None:
        """Return the script's last step, if its framework knows that."""
        return self._evidence.total_steps if self._evidence and self._resume else None

    def last_step(self, worker: int) -> int:
        """Return a worker's last step, even if its reports are held back, or 0 if it has made none."""
        return self._steps[worker] + self.first_step if worker in self._steps else 0

    def add(self, report: WorkerReport, now: float) -> list[WorkerReport]:
        """Take a report, and return the reports that can be counted now, with the script's own steps."""
        worker, rows, facts, _ = report
        if rows:
            self._clock.add(worker, rows, now)
            self._steps[worker] = rows[-1].step
            self._has_heard_rank_0 |= worker == 0 and facts is not None
        if worker == 0 and facts is not None and not self._slow_lines:  # A replacement has a start of its own.
            self._slow_lines = tuple(
                SlowLine(printable(location, LOCATION_LENGTH), seconds) for location, seconds in facts.start_lines
            )
        if facts is not None and self._job.is_ring:
            self._is_measured_only |= facts.counts_from_its_start
            if worker == 0 and facts.progress is not None:
                self._evidence = facts.progress
                self._evidence_at = now
        if worker == 0 and self._is_measured_only:
            self._note_next_steps(rows)
        if self._resume is not None or not self._is_measured_only or not (rows or self._held):
            return [self._renumbered(report)]
        self._held_since = self._held_since if self._held else now
        self._held.append(report)
        return self._release(is_overdue=now > self._held_since + HOLD_SECONDS)

    def end(self) -> list[WorkerReport]:
        """Return the reports that are still held back, because no more will come."""
        return self._release(is_overdue=True, is_last=True) if self._held else []

    def ended_after(self, steps: int | None) -> None:
        """Record the steps after which the ranks have ended, or None if that is unknown."""
        self._ended_after = steps

    def warnings(self) -> list[HealthWarning]:
        """Return the warnings about work that is lost or at risk."""
        saves = [each for each in self._stored_saves() if each.path]
        is_at_risk = bool(saves) and all(map(self._is_on_pod_disk, saves))
        warnings = [*self._lost_work, *([resume.save_on_pod_disk(saves[-1].path)] if is_at_risk else [])]
        if self._evidence and self._resume and self._earlier_ledger and self._resume.origin is StepOrigin.RESUMED:
            first = self._next_steps.get(0, FirstStep())
            warnings += resume.differences(self._evidence.start, first, self._resume.resumed_from, self._earlier_ledger)
        if self._evidence and self._evidence.keeping and (text := self._evidence.keeping.warning):
            warnings.append(HealthWarning(HealthReason.PROGRESS_NOT_KEPT, printable(text, WARNING_LENGTH)))
        elif self._job.save_grace is not None and (direct := [each for each in self._saves() if not _is_staged(each)]):
            step_seconds = self._clock.seconds / max(1, *self._steps.values())
            warnings += resume.slow_save(direct[-1].seconds, step_seconds, self._job.save_grace)
        return warnings

    def progress(self, now: float) -> AttemptProgress | None:
        """Return the progress for /status, or None before the first step."""
        if self._clock.last is None or self._held:
            return None
        found = self._resume or StartingPoint(StepOrigin.UNKNOWN)
        steps = max(self._steps.values())
        unreported = max(0, (self._ended_after or 0) - steps)
        unreported_seconds = unreported * self._clock.seconds / max(1, steps - 1)
        step = found.first_step + steps + unreported
        evidence = self._evidence if self._resume else None
        start = evidence.start if evidence else None
        saves = [
            SavedWeights(
                found.first_step + each.step, each.weights, each.next_batch, *self._next_steps.get(each.step, ())
            )
            for each in self._stored_saves()
        ]
        return AttemptProgress(
            id=start.id if start else "",
            origin=str(found.origin),
            first_step=found.first_step,
            resumed_from=found.resumed_from,
            previous_step=self._previous_step,
            step=step,
            seconds=round(self._clock.seconds + unreported_seconds, 3),
            idle_seconds=round(max(0.0, now - self._clock.last - unreported_seconds), 3),
            checksum=start.weights if start else "",
            batch=start.batch if start else "",
            saves=tuple(saves),
            has_stages=bool(evidence and evidence.has_stages),
            is_cut_off=self._ended_after is None,
            is_stopping=bool(evidence and evidence.keeping and evidence.keeping.is_stopping),
            # Lightning always has a handler, which saves nothing by default.
            handles_sigterm=bool(start and start.handles_sigterm and start.framework != Framework.LIGHTNING),
            unsaved=self._unsaved(found, step, now - self._clock.last + self._clock.seconds, now),
            slow_lines=self._slow_lines,
        )

    def _release(self, is_overdue: bool, is_last: bool = False) -> list[WorkerReport]:
        earlier = self._earlier()
        if not is_overdue and (earlier is None or not self._has_heard_rank_0):
            return []
        if self._evidence is None:
            self._resume = StartingPoint(
                StepOrigin.NEW if earlier is not None and earlier.latest is None else StepOrigin.UNKNOWN
            )
        else:
            start = replace(self._evidence.start, awaits_scheduler=False) if is_last else self._evidence.start
            self._resume = resume.judge(start, earlier)
        if self._resume is None:
            return []
        if self._evidence and earlier and (previous := earlier.latest) and previous.id != self._evidence.start.id:
            start = self._evidence.start
            if start.previous_steps and start.previous_steps + previous.first_step >= previous.last_step:
                self._previous_step = previous.first_step + start.previous_steps
            last_step = self._previous_step or previous.last_step
            self._earlier_ledger = earlier
            self._lost_work = resume.warnings(start, self._resume, earlier, last_step, self._job.save_grace is not None)
        elif self._evidence:
            self._lost_work = resume.of_first_start(self._evidence.start, self._resume)
        held, self._held = self._held, []
        return list(map(self._renumbered, held))

    def _renumbered(self, report: WorkerReport) -> WorkerReport:
        first = self.first_step
        if not first:
            return report
        return report._replace(
            rows=[replace(row, step=row.step + first, version=row.version + first) for row in report.rows],
            values={name: [(step + first, each) for step, each in points] for name, points in report.values.items()},
        )

    def _saves(self) -> Sequence[SeenSave]:
        return self._evidence.saves if self._evidence and self._resume else ()

    def _stored_saves(self) -> list[SeenSave]:
        """Return the saves without the staged ones, apart from the latest that has reached the volume."""
        stored = self._evidence.keeping.extra_save if self._evidence and self._evidence.keeping else ""
        return [each for each in self._saves() if not _is_staged(each) or (stored and f"/{stored}/" in each.path)]

    def _note_next_steps(self, rows: Sequence[ReportedStep]) -> None:
        """Keep the figures of the first step, and of each step that follows a save."""
        wanted = {0, *(each.step for each in self._evidence.saves)} if self._evidence else {0}
        self._next_steps = {step: each for step, each in self._next_steps.items() if step in wanted}
        if missing := wanted - self._next_steps.keys():
            known = [*self._recent, *rows]
            for count, row in enumerate(known, 1):
                if row.step - 1 in missing:
                    self._next_steps[row.step - 1] = _figures(known[max(0, count - NOISE_STEPS) : count])
        self._recent.extend(rows)

    def _is_on_pod_disk(self, save: SeenSave) -> bool:
        is_copied = _is_staged(save) or (save.is_in_working_directory and self._job.stores_working_directory)
        return self._job.is_in_pods and save.is_on_own_disk and not is_copied

    def _unsaved(self, found: StartingPoint, step: int, seconds_since_start: float, now: float) -> Unsaved:
        saves = [each for each in self._stored_saves() if not self._is_on_pod_disk(each)] or self._stored_saves()
        if not saves:
            last_save = found.first_step if found.origin is StepOrigin.RESUMED else None
            return Unsaved(steps=step - found.first_step, seconds=round(seconds_since_start, 3), last_save=last_save)
        last = saves[-1]
        return Unsaved(
            steps=max(0, step - found.first_step - last.step),
            seconds=round(now - self._evidence_at + last.seconds_ago, 3),
            last_save=found.first_step + last.step,
            is_on_pod_disk=self._is_on_pod_disk(last),
            **self._cost_of_saves(),
        )

    def _cost_of_saves(self) -> dict[str, Any]:
        """Return the fields of `Unsaved` that compare the latest saves' pauses with the time between them."""
        assert self._evidence is not None
        first, *later = self._saves()
        if not later or (seconds := first.seconds_ago - later[-1].seconds_ago) <= 0:
            return {}
        cost = min(1.0, sum(each.seconds for each in later) / seconds)
        affordable = max(LEAST_SECONDS, seconds / len(later) * cost / TIME_SHARE)
        is_rare = not self._evidence.start.framework and seconds / len(later) > 2 * affordable
        steps = math.ceil((later[-1].step - first.step) * affordable / seconds)
        return {"save_cost": round(cost, 4), "advised_steps": steps if is_rare else None}


def _is_staged(save: SeenSave) -> bool:
    return f"/{STAGING_PREFIX}" in save.path


def _figures(rows: Sequence[ReportedStep]) -> FirstStep:
    """Return the figures of the last of these steps."""
    rate = next((each.learning_rate for each in rows[-1].optimizers if each.number == 1), None)
    losses = [loss for row in rows if (loss := row.losses().get(1)) is not None]
    changes = [abs(after - before) for before, after in pairwise(losses)]
    noise = sum(changes) / len(changes) if len(changes) >= NOISE_STEPS // 4 else None
    return FirstStep(*map(_bounded, (rows[-1].losses().get(1), rate, noise)))


def _bounded(value: object) -> float | None:
    return float(value) if isinstance(value, float) and abs(value) <= GREATEST else None
