"""Measure the memory of a worker's process, its loaders and its device, in the thread that reports."""

import math
import resource
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from paceline.base import cgroups
from paceline.base._torch import device as devices
from paceline.base._torch.fail_safe import fail_safe
from paceline_core.diagnosis.memory import PARTS, MemoryReading, MemoryStatus, Trend

# Only a scan of a loader's page tables shows copy-on-write, and its cost grows with the process. So the next scan
# follows after a multiple of its CPU time, which is smaller while the loaders grow, because a trend needs
# fresh readings, and smallest if the room has fallen to a new low.
REST_FACTOR = 1000
GROWING_REST_FACTOR = 100
SHORT_REST_FACTOR = 20
NEW_LOW = 0.99
GROWING_SCANS = 4  # The loaders count as growing for this many scans after a new peak.
NEW_PEAK = 1.01


class MemoryWatch:
    """The reader of one worker's memory. `status` is None until it has read any, as on systems without /proc."""

    def __init__(self, device: torch.device, root: Path = cgroups.ROOT) -> None:
        self.status: MemoryStatus | None = None
        self._device = device
        self._root = root
        self._limits = cgroups.MemoryLimits(root)
        self._trends = {part: Trend(part) for part in PARTS}
        self._steps = 0
        self._loaders = 0
        self._scanned_at = 0.0
        self._scan_seconds = 0.0
        self._lowest_room = math.inf  # At a scan.
        self._peak = 0
        self._scans_since_peak = 0

    @fail_safe("memory")
    def read(self, loaders: Sequence[int], now: float, new_steps: int = 1) -> bool:
        """Update `status`, given the process IDs of the loaders.

        Return True if memory growth has begun, ended or become urgent.
        """
        self._steps += new_steps
        own = cgroups.sizes(self._root / "proc/self/status")
        room = self._limits.room()
        if room is None or "RssAnon" not in own:
            return False
        process = own["RssAnon"] + own.get("VmSwap", 0)
        limits = {
            "VmData": resource.getrlimit(resource.RLIMIT_DATA)[0],
            "VmSize": resource.getrlimit(resource.RLIMIT_AS)[0],
        }
        own_room = min(
            [room, *(max(0, limit - own[name]) for name, limit in limits.items() if limit != resource.RLIM_INFINITY)]
        )
        self._scan(loaders, room, now)
        self._trends["process"].add(MemoryReading(now, self._steps, process, own_room))
        self._trends["loaders"].add(MemoryReading(now, self._steps, self._loaders, room))
        peak, device_room = devices.memory_peak_and_room(self._device)
        if peak:
            self._trends["device"].add(MemoryReading(now, self._steps, peak, device_room))
        before = self.status.growth if self.status else ()
        growth = tuple(trend.growth for trend in self._trends.values() if trend.growth)
        is_level = self._trends["process"].is_level and self._trends["loaders"].is_level
        self.status = MemoryStatus(process, self._loaders, peak, is_level, self._trends["device"].is_level, growth)
        return [each.is_urgent for each in growth] != [each.is_urgent for each in before]

    def _scan(self, loaders: Sequence[int], room: int, now: float) -> None:
        """Estimate the private memory of all DataLoader processes from the first one, because all do the same work."""
        usual = GROWING_REST_FACTOR if self._scans_since_peak < GROWING_SCANS else REST_FACTOR
        factor = SHORT_REST_FACTOR if room < NEW_LOW * self._lowest_room else usual
        if not loaders or now < self._scanned_at + factor * self._scan_seconds:
            return
        began = time.thread_time()
        pages = cgroups.sizes(self._root / f"proc/{loaders[0]}/smaps_rollup")
        self._scan_seconds = time.thread_time() - began
        self._scanned_at = now
        self._lowest_room = min(self._lowest_room, room)
        # The kernel does not count the pages that are both private and anonymous. These are two lower bounds.
        private = pages["Private_Dirty"] - pages["Pss_File"] - pages["Pss_Shmem"]
        if not pages:  # The process has just ended, which says nothing about the memory that it had.
            return
        self._loaders = len(loaders) * max(0, private, pages["Anonymous"] - pages["Shared_Dirty"])
        self._scans_since_peak += 1
        if self._loaders > NEW_PEAK * self._peak:
            self._peak = self._loaders
            self._scans_since_peak = 0
