"""Find the accelerator, the CPUs and the memory that a server may use."""

import logging
import math
import os
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import torch

from paceline.base import cgroups
from paceline.base._torch import device as devices
from paceline_core.lifecycle.launch import PREFIX

CPU = torch.device("cpu")
ROOT = Path("/")
log = logging.getLogger("paceline")


def device(environment: Mapping[str, str], ordinal: int) -> torch.device:
    """Return an accelerator if the server's template asks for one and torch sees it, and otherwise the CPU.

    A GPU that is merely visible may belong to a worker or to another pod.
    """
    return _accelerator(ordinal) if environment.get(PREFIX + "SERVER_GPU") == "1" else CPU


@cache
def _accelerator(ordinal: int) -> torch.device:
    kind = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    if kind is None or not devices.has_streams(kind):
        log.warning(
            "ps-%d updates on the CPU: its template asks for a GPU, but PyTorch sees none; see `paceline doctor`",
            ordinal,
        )
        return CPU
    chosen = torch.device(kind.type, ordinal % devices.module(kind).device_count())  # Local servers share a machine.
    log.info("ps-%d updates on %s (%s)", ordinal, chosen, devices.name(chosen))
    return chosen


def threads(environment: Mapping[str, str], root: Path = ROOT) -> int:
    """Return OMP_NUM_THREADS if it is set, and otherwise the CPUs that the affinity and the cgroup's limit allow."""
    if (wanted := environment.get("OMP_NUM_THREADS")) is not None:
        return max(1, int(wanted)) if wanted.isdecimal() else 1
    return cgroups.cpus(root)


def memory_limit(root: Path = ROOT) -> float:
    """Return the cgroup's memory limit in bytes, or infinity."""
    limits = [*cgroups.values(root, "", "memory.max"), *cgroups.values(root, "memory", "memory.limit_in_bytes")]
    return min((limit for (limit,) in limits), default=math.inf)


def machine_memory() -> int:
    """Return the machine's physical memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
