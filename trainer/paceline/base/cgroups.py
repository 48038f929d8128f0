"""Read the limits and counters of this process's cgroups, in versions 1 and 2."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

ROOT = Path("/")
SIZE = re.compile(r"^(?:(\w+):?[ \t]+)?(\d+)( kB)?$", re.MULTILINE)
NO_LIMIT = 1 << 60  # Version 1 writes a larger number.
# By controller: the files with the limits and the usage, and the prefix of the statistics that include subgroups.
# Above memory.high, the kernel throttles the processes until they have given memory back.
MEMORY_FILES = {
    "": (("memory.max", "memory.high"), "memory.current", ""),
    "memory": (("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_"),
}
RECLAIMABLE = ("active_file", "inactive_file", "slab_reclaimable")  # The last holds the inodes of files that were read.


class MemoryLimits:
    """A reader of the memory limits that apply to this process: the machine's memory and its cgroups' limits."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def room(self) -> int | None:
        """Return the free bytes under the tightest limit, or None if none is known.

        Reclaimable memory counts as free.
        """
        rooms = [sizes(self._root / "proc/meminfo").get("MemAvailable")]
        for folder, (limit_files, usage_file, prefix) in self._limited:
            stat = sizes(folder / "memory.stat")
            used = sizes(folder / usage_file)[""] - sum(stat[prefix + name] for name in RECLAIMABLE)
            rooms += [max(0, limit - used) for limit in _limits(folder, limit_files)]
        return min((room for room in rooms if room is not None), default=None)

    @cached_property
    def _limited(self) -> list[tuple[Path, tuple[tuple[str, ...], str, str]]]:
        groups = ((folder, files) for name, files in MEMORY_FILES.items() for folder in _folders(self._root, name))
        return [(folder, files) for folder, files in groups if _limits(folder, files[0])]


def _limits(folder: Path, names: tuple[str, ...]) -> list[int]:
    """Return the limits, in bytes, that these files of a cgroup set. Files without a limit are skipped."""
    return [limit for name in names if 0 < (limit := sizes(folder / name)[""]) < NO_LIMIT]


def sizes(path: Path) -> Counter[str]:
    """Parse a file such as /proc/meminfo into bytes by name. A bare number gets the name "".

    The result is empty if the file cannot be read.
    """
    with suppress(OSError), path.open("rb", buffering=0) as file:  # Each further system call would wait for the GIL.
        rows = SIZE.findall(file.read(1 << 14).decode(errors="replace"))
        return Counter({name: int(number) * (1024 if unit else 1) for name, number, unit in rows})
    return Counter()


def cpus(root: Path = ROOT) -> int:
    """Return the number of whole CPUs that this process can use without being throttled, but at least 1."""
    return max(1, int(cpu_limit(root)))


def cpu_limit(root: Path = ROOT) -> float:
    """Return the CPU seconds per second that the affinity and the cgroup's limit allow, such as 0.5."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    quotas = [
        *values(root, "", "cpu.max"),
        *values(root, "cpu", "cpu.cfs_quota_us", "cpu.cfs_period_us"),
    ]
    return min([allowed, *(quota / period for quota, period in quotas)])


def cpu_seconds(root: Path = ROOT) -> float | None:
    """Return the CPU time that this process's cgroup has used, if it is known."""
    for (nanoseconds,) in values(root, "cpuacct", "cpuacct.usage"):
        return nanoseconds / 1e9
    return next((int(words[1]) / 1e6 for words in _words(root, "", "cpu.stat") if words[:1] == ["usage_usec"]), None)


def cpu_periods(root: Path = ROOT) -> tuple[int, int] | None:
    """Return the total and the throttled number of scheduling periods, or None if there is no CPU limit."""
    for controller in ("cpu", ""):
        for folder in _folders(root, controller):
            counts = sizes(folder / "cpu.stat")
            if counts["nr_periods"]:
                return counts["nr_periods"], counts["nr_throttled"]
    return None


def oom_kills(root: Path = ROOT) -> int:
    """Return how many processes of this cgroup the kernel has killed for lack of memory, or 0 if that is unknown."""
    for controller, name in (("", "memory.events"), ("memory", "memory.oom_control")):
        for folder in _folders(root, controller):
            counts = sizes(folder / name)
            if "oom_kill" in counts:
                return counts["oom_kill"]
    return 0


def values(root: Path, controller: str, *names: str) -> Iterator[list[int]]:
    """Yield the numbers in these files for this process's cgroup and each ancestor that sets a limit.

    `controller` is empty for cgroup v2.
    """
    for words in _words(root, controller, *names):
        if all(word.isdecimal() for word in words):  # No limit is `max` or -1.
            yield [int(word) for word in words]


def _words(root: Path, controller: str, *names: str) -> Iterator[list[str]]:
    for folder in _folders(root, controller):
        try:
            text = " ".join((folder / name).read_text() for name in names)
        except OSError:
            continue  # A container sees its own cgroup at the top.
        yield text.split()


def _folders(root: Path, controller: str) -> Iterator[Path]:
    try:
        entries = [line.split(":", 2) for line in (root / "proc/self/cgroup").read_text().splitlines()]
    except OSError:
        return
    for _, controllers, path in entries:
        if controller not in controllers.split(","):
            continue
        # Version 1 mounts some controllers together, as in `cpu,cpuacct`, and usually adds a link for each.
        hierarchy = root / "sys/fs/cgroup" / controller
        if not hierarchy.exists():
            hierarchy = hierarchy.with_name(controllers or hierarchy.name)
        own = Path(path.lstrip("/"))
        for folder in (own, *own.parents):
            yield hierarchy / folder
