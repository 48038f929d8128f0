"""The probe of a worker that Paceline has started, with the metrics that it exports."""

import platform
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Self

import torch

from paceline.base._torch import device as devices
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.machine_state import MachineState
from paceline.diagnosis.probe.probe import Probe
from paceline.diagnosis.probe.process_trace import ProcessTrace
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.diagnosis import samples
from paceline_core.lifecycle.launch import ProcessSettings
from paceline_core.reporting import metric_series
from paceline_core.spec import Level


@dataclass(frozen=True)
class WorkerTelemetry(Probe):
    """One worker's instruments and metrics."""

    metrics: Instruments = field(default_factory=partial(Instruments, (), {}, Level.AGGREGATED))

    @classmethod
    def of(
        cls, launch: ProcessSettings, after_step: Sequence[Callable[[int], None]] = (), samples_stacks: bool = False
    ) -> Self:
        """Create the telemetry of the worker that `launch` describes."""
        has_local_servers = launch.servers[0].startswith("127.0.0.1:") and not launch.spec.ring
        machine = MachineState(launch.node, launch.workers_per_node, len(launch.servers) if has_local_servers else 0)
        machine.set_up(collects_together=bool(launch.spec.workers.collect_garbage_every_steps))
        level = metric_series.level(launch.spec)
        return replace(
            cls.on(machine, after_step, samples_stacks),
            metrics=metrics.of_worker(launch.training, launch.ordinal, level),
            samples_norm=level is Level.DETAILED,
            injected_delay=InjectedDelay(launch.slowdown),
            trace=ProcessTrace(launch.name, time.perf_counter()),
            sample_limit=samples.limit_for(launch.world_size),
        )

    def count_samples(self, count: int) -> None:
        """Record and export the size of a batch, unless another worker counts the same batch."""
        super().count_samples(count)
        if not self.machine.repeats_batches:
            self.metrics.add(metrics.SAMPLES, count)

    def describe(self, device: torch.device, backend: str, node: str) -> None:
        """Export the info metric with this worker's device, backend, versions and node."""
        name = devices.name(device)
        labels = (name, backend, torch.__version__, metrics.installed("paceline"), node or platform.node())
        self.metrics.set(metrics.INFO, 1, *labels, devices.uuid(device) or "")

    def clocks_compared(self, offset: float) -> None:
        """Record how many seconds the server's clock is ahead of this one."""
        self.trace.align(offset)
        self.metrics.set(metrics.CLOCK_OFFSET, offset)
