"""Turn each step into a report row, outside the training thread."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import field
from typing import Any, NamedTuple

import torch

from paceline.base.json_text import Number
from paceline.diagnosis.probe import collector_pauses
from paceline.diagnosis.probe.collector_pauses import Pause
from paceline.diagnosis.probe.early_and_late import StepPeriods
from paceline.diagnosis.probe.input_checksums import StepInputs
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.script_calls import Counts
from paceline.diagnosis.probe.stack_sampler import StackSampler
from paceline.diagnosis.probe.step_losses import QueuedOptimizerStep
from paceline.diagnosis.probe.step_sample import StepSample
from paceline.diagnosis.records.reported_samples import ReportedSamples
from paceline.diagnosis.records.reported_step import BETWEEN, ReportedStep
from paceline_core.backports import dataclass, zip
from paceline_core.diagnosis.measurements import WARM_UP_STEPS

LATEST_STEPS = 5


class LastStep(NamedTuple):
    """The outcome of a step.

    `version` is the number of updates that the model now holds, and `staleness` the delay of this worker's gradient in
    updates. `accepted` is False if the gradient was rejected, for `reason`.
    """

    version: int
    staleness: int
    accepted: bool
    reason: str


@dataclass(slots=True)
class StepRow:
    """A finished step. The training thread creates it, and `Reporter.take` completes it with `settle`."""

    number: int
    step: Step
    last: LastStep
    latency: float  # Seconds.
    traffic: tuple[int, int]  # Payload bytes sent and received so far.
    sending: float = 0.0  # The share of the wait during which this worker was still sending.
    norm: Any = None  # The gradient norm, if it was sampled in this step.
    loss: Any = None  # As the script has reported it.
    reports_loss: bool = False
    optimizers: Sequence[QueuedOptimizerStep] = ()
    other_calls: int = 0
    calls: Counts = field(default_factory=dict)
    inputs: StepInputs | None = None  # The model's inputs, if they were sampled in this step.
    samples: int = 0
    size: int = 0  # The elements of the model's input tensors.
    server: float = 0.0  # Seconds that the latest update took on the slowest server.
    ran: Callable[[Step], None] | None = None  # Receives a step of a device, once its true times are known.
    queued: Step = field(init=False)  # With the times of the host.
    ended: float = field(init=False)  # Unix time.
    phases: dict[str, float] = field(init=False)  # Seconds.

    def wait(self) -> None:
        """Wait until the device has finished the step."""
        if (marks := self.step.device) is not None:
            marks.wait()

    def settle(self) -> bool:
        """Compute the step's phase durations and return True, or return False if the device has not finished it."""
        self.queued = self.step
        if (marks := self.step.device) is not None:
            if not marks.is_finished():
                return False
            self.step = self.step.as_run()
            self.latency = self.step.latency or self.latency
            if self.ran is not None:
                self.ran(self.step)
        self.ended = time.time() - (time.perf_counter() - self.step.end)
        phases = self.step.phases()
        if self.sending:
            moved = self.sending * phases.get("wait", 0.0)
            phases["wait"] = phases.get("wait", 0.0) - moved
            phases["send"] = phases.get("send", 0.0) + moved
        self.phases = phases
        return True


class StepReports:
    """A converter of one worker's finished steps into the rows and sampled stacks that it reports."""

    def __init__(
        self,
        device: torch.device,
        sampling: tuple[StackSampler, SampleTotals] | None = None,
        periods: StepPeriods | None = None,
        sample: StepSample | None = None,
    ) -> None:
        self._sampling = sampling
        self._periods = periods or StepPeriods()
        self._sample = sample or StepSample()
        self.latest: Sequence[StepRow] = ()  # The steps of the latest report that had any.
        self._pauses = collector_pauses.of_process()
        self._pauses.follow(device)
        self._reported = 0  # Steps.

    def steps(self, rows: Sequence[StepRow]) -> list[ReportedStep]:
        """Return the report rows of finished steps, and add their sampled stacks to the totals."""
        if rows:
            self.latest = rows[-LATEST_STEPS:]
            self._sample.adapt([row.step.wall for row in rows])
        pauses = self._pauses.recent()
        warm_up = WARM_UP_STEPS - self._reported
        self._reported += len(rows)
        reported = [
            _report_row(row, self._pauses.while_idle(row.queued, row.step, pauses), is_warm_up=index < warm_up)
            for index, row in enumerate(rows)
        ]
        if self._sampling is not None:
            sampler, totals = self._sampling
            for row, step in zip(rows, reported, strict=True):
                samples = sampler.take(row.queued.end)
                if not step.is_warm_up:
                    work = step.work()
                    totals.add(row.queued, work, samples, pauses, row.step.waits if sampler.is_on else {})
                    self._periods.add(row.number, work.phases(), samples, row.calls)
        return reported

    def take_samples(self) -> ReportedSamples | None:
        """Return the sampled stacks of the steps since the last call."""
        return None if self._sampling is None else ReportedSamples.of(self._sampling[1].take())


def _report_row(row: StepRow, pauses: Sequence[Pause], is_warm_up: bool) -> ReportedStep:
    """Return a step's report row."""
    return ReportedStep(
        step=row.number,
        version=row.last.version,
        time=row.ended,
        latency=row.latency,
        wall=row.step.wall,
        phases=row.phases,
        staleness=row.last.staleness,
        accepted=row.last.accepted,
        reason=row.last.reason,
        loss=None if row.loss is None else Number(row.loss),
        inputs=None if row.inputs is None else row.inputs.checksum(),
        between=sum(end - start for phase, start, end in row.step.intervals() if phase == BETWEEN),
        paused=dict(collector_pauses.by_phase(row.step, pauses)),
        samples=row.samples,
        size=row.size,
        server=row.server,
        is_warm_up=is_warm_up,
        optimizers=tuple(each.read() for each in row.optimizers),
        reports_loss=row.reports_loss,
        other_calls=row.other_calls,
    )
