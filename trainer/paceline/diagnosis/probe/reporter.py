"""Queue a worker's steps and reported values, so that recording them costs the training thread almost nothing."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.diagnosis.probe.progress_watch import ProgressWatch
from paceline.diagnosis.probe.step_rows import StepReports, StepRow
from paceline.diagnosis.records.reported_samples import ReportedSamples
from paceline.diagnosis.records.reported_step import ReportedPoints, ReportedStep
from paceline_core.diagnosis.measurements import WorkerFacts

SHORT_PERIOD = 0.5  # Seconds between reports.
LONG_PERIOD = 2.0
EARLY_SECONDS = 60.0  # After these, no period is shorter than LONG_PERIOD, because a report takes CPU time.
DETAILS_PERIODS = 3  # Stacks and a worker's facts repeat, so sending them less often saves work.
MORE_STEPS = (
    "the resumed script makes more than the %d steps that were passed to paceline.distribute(); if it counts its own "
    "steps, start the count at paceline.completed_steps()"
)
log = logging.getLogger("paceline")


@dataclass
class TotalCorrection:
    """A correction of the `total_steps` that the script declared.

    A framework may learn the true total only from its checkpoint, after it has joined.
    """

    steps: int = 0


class Reporter:
    """A queue of steps and reported values.

    The training thread adds to it, and another thread calls `take` once in each `period`. A value may be a
    tensor on a GPU. It is read in `take`, so the training loop does not wait for it.
    """

    def __init__(
        self,
        reports: StepReports,
        period: float,
        total_steps: int | None,
        describe: Callable[[bool], WorkerFacts],  # It gets True for the last report.
        correction: TotalCorrection,
        progress: ProgressWatch,
        read_memory: Callable[[int], bool | None] = lambda _: False,  # It gets the new steps; True means news.
        has_evidence: Callable[[], bool] = lambda: False,
    ) -> None:
        self.has_evidence = has_evidence  # It is worth a report even without a step, as in a hang.
        self.progress = progress  # Its news should be reported at once.
        self.taken: Sequence[StepRow] = ()  # The rows of the steps that `take` has returned last.
        self._read_memory = read_memory
        self._describe = describe
        self.period = period
        self._declared_steps = total_steps
        self._correction = correction
        self._reports = reports
        self._lock = threading.Lock()
        self._rows: list[StepRow] = []
        self._last_step = 0
        self._loss: Any = None  # A loss that was reported before its step ended.
        self._knows_loss = False  # The script reports its loss.
        self._has_resumed = False
        self._details_due = 0.0
        self._early_until = time.monotonic() + EARLY_SECONDS

    @property
    def total_steps(self) -> int | None:
        """Return the number of steps that this worker will have made at its end, if it is known."""
        return self._declared_steps and max(1, self._declared_steps + self._correction.steps)

    @property
    def corrected_total(self) -> int | None:
        """Return `total_steps` if it differs from the declared one."""
        return self.total_steps if self._correction.steps else None

    @property
    def knows_loss(self) -> bool:
        """Return True once the script has reported a loss."""
        return self._knows_loss

    def resumed(self) -> None:
        """Record that this process continues from an earlier step."""
        self._has_resumed = True

    def row(self, row: StepRow) -> None:
        """Queue a finished step."""
        if self._has_resumed and self.total_steps and row.number == self.total_steps + 1:
            log.warning(MORE_STEPS, self.total_steps)
        with self._lock:
            row.loss = self._loss
            row.reports_loss = self._knows_loss
            self._rows.append(row)
            self._last_step = row.number
            self._loss = None

    def report(self, values: dict[str, Any], is_replayed: bool = False) -> None:
        """Queue the valid reported values. `loss` belongs to the step that just ended, or else to the next.

        The values of a replayed step are dropped, because the lost worker has reported them.
        """
        values = self.progress.values.checked(values)
        if is_replayed:
            return
        with self._lock:
            if "loss" in values:
                self._knows_loss = True
                if self._rows and self._rows[-1].loss is None:
                    self._rows[-1].loss = values["loss"]
                else:
                    self._loss = values["loss"]
        self.progress.values.add(values, self._last_step)

    def wait_for_device(self) -> None:
        """Wait until the device has finished all queued steps."""
        for row in list(self._rows):
            row.wait()

    def take(self, everything: bool = False) -> tuple[list[ReportedStep], ReportedPoints]:
        """Remove and return the steps that the device has finished, and the values reported since the last call.

        The last step stays queued while the script may still report its loss, unless `everything` is True.
        """
        if time.monotonic() > self._early_until:
            self.period = max(self.period, LONG_PERIOD)
        with self._lock:
            count = len(self._rows) - (not everything and self._awaits_loss())
            ready = next((i for i, row in enumerate(self._rows[:count]) if not row.settle()), count)
            rows = self.taken = self._rows[:ready]
            self._rows = self._rows[ready:]
        steps = self._reports.steps(rows)
        if rows and self._read_memory(len(rows)):  # Growth within one step is no leak.
            self._details_due = 0.0
        return steps, self.progress.values.take()

    def take_details(self, everything: bool) -> tuple[WorkerFacts | None, ReportedSamples | None]:
        """Return the worker's facts and the sampled stacks of the steps that were taken, if they are due."""
        if not (everything or self.progress.has_news) and time.monotonic() < self._details_due:
            return None, None
        if self._reports.latest:  # Some facts are known only after a step.
            self._details_due = time.monotonic() + DETAILS_PERIODS * self.period
        return self._describe(everything), self._reports.take_samples()

    def _awaits_loss(self) -> bool:
        """Return True if the last step should be held back, because the script may still report its loss."""
        if not self._rows or self._rows[-1].loss is not None:
            return False
        return self._knows_loss or time.perf_counter() - self._rows[-1].step.end < self.period
