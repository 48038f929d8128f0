"""Record each step: a report row, a trace entry, and the result of paceline.last_step()."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from paceline.base._torch.device import Readback
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.probe import Probe
from paceline.diagnosis.probe.reporter import Reporter
from paceline.diagnosis.probe.step_rows import LastStep, StepRow

NORM_SECONDS = 5.0  # The interval between samples of the gradient norm, which costs a pass over the gradients.
CALLS_IN_A_PASS = 8  # A script may call the parts of its model one by one.


class StepRecords:
    """The recorder of finished steps. It does as little as possible, because it runs in the training thread."""

    def __init__(self, probe: Probe, reporter: Reporter, phase_hooks: PhaseHooks) -> None:
        self._samples_norm = probe.samples_norm
        self._clock = probe.clock
        self._injected_delay = probe.injected_delay
        self._trace = probe.trace
        self._load = probe.load
        self._losses = probe.losses
        self._calls = probe.evidence.calls
        self._evaluations = self._clock.evaluations  # These two are the counts before the current step.
        self._passes = self._losses.passes
        self._passes_in_step = 0
        self._after_step = probe.after_step
        self._reporter = reporter
        self._phase_hooks = phase_hooks
        self._norm_at = 0.0
        self._norm: Any = None
        self.last: LastStep | None = None

    def finish(
        self,
        number: int,
        last: LastStep,
        latency: float,
        traffic: tuple[int, int],
        sending: float = 0.0,
        server: float = 0.0,
    ) -> None:
        """Record step `number`, with its gradient latency in seconds and the share of its wait spent `sending`.

        `traffic` is the payload bytes sent and received since the start or the last reconnect, and `server` the
        seconds that the latest update took on the slowest server.
        """
        self.last = last
        self._record(number, last, latency, traffic, sending, server)
        self._phase_hooks.step_ended()
        for hook in self._after_step:
            hook(number)

    @fail_safe("steps")
    def _record(
        self, number: int, last: LastStep, latency: float, traffic: tuple[int, int], sending: float, server: float
    ) -> None:
        step = self._clock.end_step()
        self._clock.is_sampled = self._clock.sample.chooses(number + 1)
        row = StepRow(number, step, last, latency, traffic, sending, self._norm)
        row.inputs = self._phase_hooks.inputs.end_step()
        row.samples, batch_size = self._load.end_step()
        row.size = self._phase_hooks.input_size or batch_size  # A framework may never call the model itself.
        row.server = server
        row.optimizers = self._losses.take()
        row.other_calls = self._count_other_calls()
        row.calls = self._calls.take_counts(step.is_sampled)
        slept = self._injected_delay.step_ended()
        if step.device is None:
            self._ran(number, slept, step)
        else:
            row.ran = partial(self._ran, number, slept)
        self._reporter.row(row)
        self._norm = None

    def replayed(self, number: int) -> None:
        """Discard the measurements of a replayed step, which the lost worker has already reported."""
        self.last = LastStep(number, 0, True, "")
        self._phase_hooks.discard_step()
        self._load.end_step()
        self._losses.take()
        self._calls.take_counts(self._clock.is_sampled)

    def _count_other_calls(self) -> int:
        """Return the number of model calls in this step that are not ordinary training, such as rollouts.

        Those are the calls without gradients or without a backward pass, and any change in the number of passes, as
        when each step follows an episode.
        """
        evaluations = self._clock.evaluations - self._evaluations
        passes = self._losses.passes - self._passes
        change = abs(passes - (self._passes_in_step or passes))
        self._evaluations += evaluations
        self._passes += passes
        self._passes_in_step = passes
        return evaluations + change + max(0, self._phase_hooks.forward_calls - CALLS_IN_A_PASS * passes)

    def _ran(self, number: int, slept: float, step: Step) -> None:
        self._trace.step(number, step.marks, step.end)
        self._injected_delay.measured(step, slept)

    @fail_safe("the gradient norm")
    def sample_norm(self, parameters: Sequence[torch.Tensor], optimizer: torch.optim.Optimizer | None = None) -> None:
        """Occasionally compute the gradient norm, which is read later without waiting for the device.

        With a GradScaler, the norm is unscaled, and is not sampled in a skipped step.
        """
        if time.monotonic() < self._norm_at or not self._samples_norm:
            return
        self._norm_at = time.monotonic() + NORM_SECONDS
        found_inf = getattr(optimizer, "found_inf", None)
        scale = getattr(optimizer, "grad_scale", None)
        gradients = [p.grad for p in parameters if p.grad is not None and p.grad.layout is torch.strided]
        if gradients and not found_inf:
            norm = torch.nn.utils.get_total_norm(gradients)
            self._norm = Readback(norm if scale is None else norm / scale)
