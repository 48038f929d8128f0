"""Track non-finite values: each worker's first such loss, the first such weight tensor, and gradients."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from paceline.diagnosis.records.reported_step import ReportedStep
from paceline.training.control.non_finite_gradients import GradientRecord
from paceline_core.errors import NotFinite, WorkerQuarantined
from paceline_core.reporting import finiteness
from paceline_core.status import LossNotFinite, Quarantine, Status

# By worker: its step, and its first parameter with a non-finite gradient, or None.
GradientReports = Mapping[int, tuple[int, str | None]]
MAX_QUARANTINED = 10  # The most quarantine events that /status lists.
log = logging.getLogger("paceline")


@dataclass(frozen=True)
class NonFiniteLoss:
    """A non-finite loss. `value` is text, because JSON has no such numbers.

    `version` is the update count after that step.
    """

    version: int
    worker: int
    step: int
    value: str

    def __str__(self) -> str:
        return finiteness.of_loss(self.worker, self.step, self.value)


class FinitenessRecord:
    """The non-finite values of one training, each logged once. If `fails` is True, `check` then raises NotFinite.

    The first loss is the one with the lowest version, which caused the others. It need not be the first to be reported,
    because reports arrive with a delay.

    Report connections' threads record losses and weights, and the thread that decides an update records gradients.
    """

    def __init__(self, fails: bool) -> None:
        self._fails = fails
        self.losses: dict[int, NonFiniteLoss] = {}  # By worker.
        self.first: NonFiniteLoss | None = None  # The one with the lowest version.
        self.weights: str | None = None  # The name of the first non-finite tensor.
        self.gradients = GradientRecord(fails)
        self.quarantined: list[Quarantine] = []  # Oldest first.
        self._newest: dict[int, int] = {}  # The version of each worker's last step.
        self._lock = threading.Lock()

    def record_loss(self, worker: int, row: ReportedStep) -> None:
        """Check the loss of one step."""
        with self._lock:
            self._newest[worker] = row.version
            if row.loss is None or math.isfinite(row.loss) or worker in self.losses:
                return
            self.losses[worker] = NonFiniteLoss(row.version, worker, row.step, str(float(row.loss)))
            if self.first is None or row.version < self.first.version:
                self.first = self.losses[worker]
                log.warning("%s", self.first)

    def record_gradients(
        self, group: int, reports: GradientReports, can_quarantine: Callable[[int], bool] = lambda _: False
    ) -> dict[int, WorkerQuarantined]:
        """Record the gradients of one decision. Quarantine workers that alone are at fault, and return their errors."""
        with self._lock:
            self.gradients.record(reports, group)
            at_fault = {w: text for w in reports if (text := self.gradients.alone_at_fault(w)) and can_quarantine(w)}
            for worker, message in at_fault.items():
                self.gradients.quarantined(worker)
                self.quarantined.append(Quarantine(worker, message, time.time()))
                del self.quarantined[:-MAX_QUARANTINED]
                log.warning("%s", message)
        return {worker: WorkerQuarantined(message) for worker, message in at_fault.items()}

    def record_weights(self, name: str) -> None:
        """Record that a tensor of the final weights is not finite."""
        with self._lock:
            if self.weights is None:
                self.weights = name
                log.warning("%s", finiteness.of_weights(name))

    def check(self, training: Iterable[int]) -> None:
        """Raise NotFinite if a non-finite value must fail the training under the spec.

        A loss counts only once no earlier one can arrive: all `training` workers must have reported its version.
        """
        with self._lock:
            self.gradients.check()
            first = self.first
            if self._fails and first and all(self._newest.get(w, 0) >= first.version for w in training):
                raise NotFinite(str(first))
            if self._fails and self.weights:
                raise NotFinite(finiteness.of_weights(self.weights))

    def fill(self, status: Status) -> None:
        """Set the fields of /status about non-finite values."""
        if first := self.first:
            status.loss_not_finite = LossNotFinite(worker=first.worker, step=first.step, value=first.value)
        for entry in status.workers:
            if loss := self.losses.get(entry.worker):
                entry.loss_not_finite = LossNotFinite(step=loss.step, value=loss.value)
        steps: dict[str, int] = {}  # Summed over all optimizer groups.
        with self._lock:
            streaks = sorted(self.gradients.non_finite.items())
        for (worker, _), streak in streaks:
            steps[f"worker-{worker}"] = steps.get(f"worker-{worker}", 0) + streak.steps
        status.gradients_not_finite = steps
        status.weights_not_finite = self.weights
        status.quarantined = tuple(self.quarantined)
