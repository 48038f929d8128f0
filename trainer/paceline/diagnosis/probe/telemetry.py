"""The instruments with which a worker process measures itself."""

import platform
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec
import torch

from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.machine_state import MachineState
from paceline.diagnosis.probe.memory_watch import MemoryWatch
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.probe.reporter import Reporter, TotalCorrection
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.stack_sampler import StackSampler
from paceline.diagnosis.probe.step_load import StepLoad
from paceline.diagnosis.probe.step_metrics import StepMetrics
from paceline.diagnosis.probe.timed_loaders import TimedLoaders
from paceline.diagnosis.records.reported_step import ReportedWorker
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.diagnosis import samples
from paceline_core.lifecycle.launch import Launch
from paceline_core.reporting import metric_series

EXCHANGE_SECONDS = 0.001  # Under no_sync, DDP ends a backward pass faster than this.
FLOAT32 = 'The model computes in float32; use torch.autocast or torch.set_float32_matmul_precision("high").'
UNPINNED = "Batches are not in pinned memory; set pin_memory=True, and copy them with non_blocking=True."
RETRIES = "The allocator ran out of memory and retried; set PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True."


@dataclass(frozen=True)
class WorkerTelemetry:
    """One worker's instruments."""

    metrics: Instruments
    clock: PhaseClock
    injected_delay: InjectedDelay
    trace: ProcessTrace
    load: StepLoad
    machine: MachineState
    sampler: StackSampler
    loaders: TimedLoaders
    sample_limit: int
    after_step: Sequence[Callable[[int], None]] = ()  # The training thread calls these with each step's number.
    total_correction: TotalCorrection = field(default_factory=TotalCorrection)

    @classmethod
    def of(
        cls, launch: Launch, after_step: Sequence[Callable[[int], None]] = (), samples_stacks: bool = False
    ) -> "WorkerTelemetry":
        """Create the instruments for the worker that `launch` describes."""
        has_local_servers = launch.servers[0].startswith("127.0.0.1:") and not launch.spec.ring
        machine = MachineState(launch.node, launch.workers_per_node, len(launch.servers) if has_local_servers else 0)
        machine.set_up(collects_together=bool(launch.spec.workers.collect_garbage_every_steps))
        return replace(
            cls.on(machine, after_step, samples_stacks),
            metrics=metrics.of_worker(launch.training, launch.ordinal, metric_series.level(launch.spec)),
            injected_delay=InjectedDelay(launch.slowdown),
            trace=ProcessTrace(launch.name, time.perf_counter()),
            sample_limit=samples.limit_for(launch.world_size),
        )

    @classmethod
    def on(
        cls, machine: MachineState, after_step: Sequence[Callable[[int], None]], samples_stacks: bool
    ) -> "WorkerTelemetry":
        """Create instruments that belong to no training, and export no metrics."""
        clock = PhaseClock()
        sampler = StackSampler(clock)
        if samples_stacks:
            sampler.loaders.watch()
        loaders = TimedLoaders(clock, sampler.loaders)
        entry_points.observe_gradient_mode(clock.gradient_mode_changed)
        return cls(
            Instruments((), {}, metrics.DETAILED),
            clock,
            InjectedDelay(None),
            ProcessTrace("", time.perf_counter()),
            StepLoad(),
            machine,
            sampler,
            loaders,
            samples.MAX_ENTRIES,
            after_step=(
                *after_step,
                machine.step_ended,
                loaders.step_ended,
                *([sampler.step_ended] if samples_stacks else []),
            ),
        )

    def reporter(self, device: torch.device, gradient_bytes: int, total_steps: int | None) -> Reporter:
        """Create the queue for the steps of a model on `device`."""
        step_metrics = StepMetrics(
            self.metrics, device, gradient_bytes, (self.sampler, SampleTotals(self.sample_limit))
        )
        memory = MemoryWatch(device)
        return Reporter(
            step_metrics,
            self.metrics.level,
            total_steps,
            partial(self._read_machine, device, step_metrics, memory),
            self.total_correction,
            lambda steps: memory.read(self.loaders.training.pids, time.monotonic(), steps),
        )

    def _read_machine(self, device: torch.device, step_metrics: StepMetrics, memory: MemoryWatch) -> ReportedWorker:
        passes = [row.step.backward_passes() for row in step_metrics.latest]
        exchanges = min((sum(wait >= EXCHANGE_SECONDS for wait in waits) for waits in passes), default=1)
        script = self.machine.script._replace(
            loader_processes=self.loaders.training.processes,
            has_persistent_loader=self.loaders.training.is_persistent,
            backward_passes=max(map(len, passes), default=1),
            exchanges=1 if self.clock.reduces_in_backward else exchanges,
        )
        state = self.machine.read(device, script, self._notes(device) or ())
        if state.throttled is not None:
            self.metrics.set(metrics.THROTTLED, state.throttled)
        return msgspec.structs.replace(state, memory=memory.status)

    @fail_safe("the use of the device")
    def _notes(self, device: torch.device) -> tuple[str, ...]:
        applies = {
            FLOAT32: self.clock.uses_float32 and devices.leaves_tf32_unused(device),
            UNPINNED: self.loaders.is_unpinned,
            RETRIES: devices.allocator_retries(device) > 0,
        }
        return tuple(note for note in applies if applies[note])

    def count_samples(self, count: int) -> None:
        """Record the size of a batch that the script receives, unless another worker counts the same batch."""
        if not self.machine.repeats_batches:
            self.load.add_samples(count)
            self.metrics.add(metrics.SAMPLES, count)

    def describe(self, device: torch.device, backend: str, node: str) -> None:
        """Export where this worker runs."""
        name = devices.name(device)
        labels = (name, backend, torch.__version__, metrics.installed("paceline"), node or platform.node())
        self.metrics.set(metrics.INFO, 1, *labels)

    def clocks_compared(self, offset: float) -> None:
        """Record how many seconds the server's clock is ahead of this one."""
        self.trace.align(offset)
        self.metrics.set(metrics.CLOCK_OFFSET, offset)
