"""The instruments with which a process measures its own training.

This package runs in the script's process, in an environment that may have nothing but torch. So it imports only the
standard library and torch, and NVML's binding if that is installed. import-linter checks this.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import torch

from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis.probe import software
from paceline.diagnosis.probe.evidence_reports import EvidenceSources
from paceline.diagnosis.probe.gradient_checks import GradientChecks
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.machine_state import MachineState
from paceline.diagnosis.probe.memory_watch import MemoryWatch
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.probe.progress_watch import ProgressWatch
from paceline.diagnosis.probe.replica_samples import ReplicaSamples
from paceline.diagnosis.probe.reporter import SHORT_PERIOD, Reporter, TotalCorrection
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.script_calls import ScriptCalls
from paceline.diagnosis.probe.stack_sampler import StackSampler
from paceline.diagnosis.probe.step_load import StepLoad
from paceline.diagnosis.probe.step_losses import StepLosses
from paceline.diagnosis.probe.step_rows import StepReports
from paceline.diagnosis.probe.timed_loaders import TimedLoaders
from paceline_core.diagnosis import samples
from paceline_core.diagnosis.health import WeightChecks
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.failures import symptoms
from paceline_core.failures.states import ProcessEnd

if TYPE_CHECKING:
    from typing import Self

EXCHANGE_SECONDS = 0.001  # Under no_sync, DDP ends a backward pass faster than this.
FLOAT32 = 'The model computes in float32; use torch.autocast or torch.set_float32_matmul_precision("high").'
UNPINNED = "Batches are not in pinned memory; set pin_memory=True, and copy them with non_blocking=True."
RETRIES = "The allocator ran out of memory and retried; set PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True."


@dataclass(frozen=True)
class Probe:
    """The timers, samplers and checks with which one worker measures its own training."""

    clock: PhaseClock
    injected_delay: InjectedDelay
    trace: ProcessTrace
    load: StepLoad
    machine: MachineState
    sampler: StackSampler
    loaders: TimedLoaders
    losses: StepLosses
    gradients: GradientChecks
    progress: ProgressWatch
    evidence: EvidenceSources
    sample_limit: int
    after_step: Sequence[Callable[[int], None]] = ()  # The training thread calls these with each step's number.
    samples_norm: bool = False  # The gradient norm costs a pass over the gradients.
    total_correction: TotalCorrection = field(default_factory=TotalCorrection)
    replicas: ReplicaSamples = field(default_factory=ReplicaSamples)

    @classmethod
    def on(cls, machine: MachineState, after_step: Sequence[Callable[[int], None]], samples_stacks: bool) -> Self:
        """Create a probe with default settings, which needs no launch settings and injects no `--slow` delay."""
        software.note(None)
        clock = PhaseClock()
        sampler = StackSampler(clock)
        if samples_stacks:
            sampler.loaders.watch()
        loaders = TimedLoaders(clock, sampler.loaders)
        entry_points.observe_gradient_mode(clock.gradient_mode_changed)
        losses = StepLosses(clock)
        losses.observe()
        progress = ProgressWatch(losses, loaders.training_pass)
        evidence = EvidenceSources(ScriptCalls(clock, lambda: progress.steps))
        return cls(
            clock,
            InjectedDelay(None),
            ProcessTrace("", time.perf_counter()),
            StepLoad(),
            machine,
            sampler,
            loaders,
            losses,
            GradientChecks(losses, evidence.models),
            progress,
            evidence,
            samples.MAX_ENTRIES,
            after_step=(
                *after_step,
                machine.step_ended,
                loaders.step_ended,
                *([sampler.step_ended] if samples_stacks else []),
            ),
        )

    def reporter(self, device: torch.device, total_steps: int | None = None, period: float = SHORT_PERIOD) -> Reporter:
        """Create the queue for the steps of a model on `device`, which is emptied every `period` seconds."""
        software.note(device)
        sampling = self.sampler, SampleTotals(self.sample_limit)
        reports = StepReports(device, sampling, self.evidence.periods, self.clock.sample)
        memory = MemoryWatch(device)
        return Reporter(
            reports,
            period,
            total_steps,
            partial(self._read_facts, device, reports, memory),
            self.total_correction,
            self.progress,
            partial(self._read_memory, memory),
            lambda: self.evidence.calls.has_news,
        )

    def script_ended(self, failure: ProcessEnd | None) -> None:
        """Read the parameters a last time, unless the script's failure may have left their device full or broken."""
        end = failure or ProcessEnd()
        if not (end.lacked or (self.clock.is_on_device and (end.is_victim or end.symptom))):
            self.evidence.parameters.script_ended()

    def _read_memory(self, memory: MemoryWatch, steps: int) -> bool | None:
        has_news = memory.read(self.loaders.training.pids, time.monotonic(), steps)
        self.evidence.periods.count_resources(memory.status)
        return has_news

    def _read_facts(
        self, device: torch.device, reports: StepReports, memory: MemoryWatch, is_last: bool
    ) -> WorkerFacts:
        passes = [row.step.backward_passes() for row in reports.latest]
        exchanges = min((sum(wait >= EXCHANGE_SECONDS for wait in waits) for waits in passes), default=1)
        script = replace(
            self.machine.script,
            loader_processes=self.loaders.training.processes,
            has_persistent_loader=self.loaders.training.is_persistent,
            backward_passes=max(map(len, passes), default=1),
            exchanges=1 if self.clock.reduces_in_backward else exchanges,
        )
        notes = self._notes(device) or ()
        facts = replace(self.machine.read(device), script=script, notes=notes, memory=memory.status)
        facts = replace(facts, counts_from_its_start=self.progress.is_observing, progress=self.progress.take())
        facts = replace(facts, weights=self._read_checks(), start_lines=self.sampler.start_lines)
        return replace(facts, evidence=self.evidence.take(is_last))

    def _read_checks(self) -> WeightChecks | None:
        parameters = self.evidence.parameters
        if not (self.progress.steps or self.evidence.models.models_seen):
            return None  # As for a model of paceline.distribute(), whose backend checks it.
        has_ended = parameters.has_ended
        parameters.collect()
        checks = self.replicas.added_to(parameters.table.finiteness)
        return checks and replace(
            checks,
            has_ended=has_ended,
            missing_gradients=self.gradients.missing,
            passes_without_step=self.losses.passes_without_step,
            skipped_steps=self.losses.skipped_steps,
        )

    @fail_safe("the use of the device")
    def _notes(self, device: torch.device) -> tuple[str, ...]:
        applies = {
            FLOAT32: self.clock.uses_float32 and devices.leaves_tf32_unused(device),
            UNPINNED: self.loaders.is_unpinned,
            RETRIES: devices.allocator_retries(device) > 0
            and symptoms.EXPANDABLE not in symptoms.settings_in(os.environ),
        }
        return tuple(note for note in applies if applies[note])

    def count_samples(self, count: int) -> None:
        """Record the size of a batch that the script receives, unless another worker counts the same batch."""
        if not self.machine.repeats_batches:
            self.load.add_samples(count)
