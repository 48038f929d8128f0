"""Read what the machine itself says about a worker's speed: CPU throttling, and the GPU's clock."""

import time
from collections import deque
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch

from paceline._torch import device as devices
from paceline.telemetry.reported_step import ReportedWorker

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
THROTTLING_SECONDS = 20.0  # The throttled share covers about this long.
# NVML's reasons for a lower clock that point to the machine, by the name of their bit.
GPU_LIMITS = {
    "nvmlClocksEventReasonSwPowerCap": "its power limit",
    "nvmlClocksEventReasonHwPowerBrakeSlowdown": "its power supply",
    "nvmlClocksEventReasonSwThermalSlowdown": "heat",
    "nvmlClocksEventReasonHwThermalSlowdown": "heat",
    "nvmlClocksEventReasonApplicationsClocksSetting": "a clock setting",
}


class MachineState:
    """The reader for one worker. The training thread sets its role, and the control client's thread calls `read`."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._stage = 0
        self.repeats_batches = False
        self._periods = deque[tuple[float, int, int]]()  # When, all scheduling periods, and the throttled ones.

    def set_stage(self, stage: int) -> None:
        """Record the worker's position in a pipeline."""
        self._stage = stage

    def mark_repeating_batches(self) -> None:
        """Record that this worker computes on another one's batches, as in tensor parallelism."""
        self.repeats_batches = True

    def read(self, device: torch.device) -> ReportedWorker:
        """Return the current state. A value that this machine does not offer is left out."""
        clock, limits = gpu_state(device)
        return ReportedWorker(self._node, self._stage, self._throttled(), clock, limits, self.repeats_batches)

    def _throttled(self) -> float | None:
        counts = cpu_periods(CGROUPS, OWN_CGROUPS)
        if counts is None:
            return None
        now = time.monotonic()
        self._periods.append((now, *counts))
        while len(self._periods) > 2 and self._periods[1][0] < now - THROTTLING_SECONDS:
            self._periods.popleft()
        _, periods, throttled = self._periods[0]
        return min(1.0, max(0.0, (counts[1] - throttled) / (counts[0] - periods))) if counts[0] > periods else None


def cpu_periods(root: Path, own_cgroups: Path) -> tuple[int, int] | None:
    """Return the scheduling periods under a CPU limit and the throttled ones, or None without a limit.

    This reads cgroups v1 and v2. In a container, the root of a hierarchy may be the container's own group.
    """
    with suppress(OSError, ValueError):
        for line in own_cgroups.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers and "cpu" not in controllers.split(","):
                continue
            for folder in (root / controllers / path.lstrip("/"), root / controllers):
                with suppress(OSError, KeyError):
                    counts = dict(row.split() for row in (folder / "cpu.stat").read_text().splitlines())
                    if int(counts["nr_periods"]):
                        return int(counts["nr_periods"]), int(counts["nr_throttled"])
    return None


def gpu_state(device: torch.device) -> tuple[int | None, tuple[str, ...]]:
    """Return the GPU's clock in MHz and what holds it down, if NVML knows the device."""
    handle = _nvml_handle(device) if devices.has_streams(device) else None
    if handle is None:
        return None, ()
    import pynvml

    try:
        clock = pynvml.nvmlDeviceGetClockInfo(handle, pynvml.NVML_CLOCK_SM)
        reasons = pynvml.nvmlDeviceGetCurrentClocksEventReasons(handle)
    except pynvml.NVMLError:
        return None, ()
    limits = (words for name, words in GPU_LIMITS.items() if reasons & getattr(pynvml, name))
    return int(clock), tuple(dict.fromkeys(limits))


@cache
def _nvml_handle(device: torch.device) -> Any:
    import pynvml  # Imported late, because trainings on CPUs do not need it.

    with suppress(pynvml.NVMLError):
        pynvml.nvmlInit()
        if (uuid := devices.uuid(device)) is not None:
            return pynvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid}")
    return None
