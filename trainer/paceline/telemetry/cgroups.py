"""Read the limits of this process's cgroups."""

import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/")


def cpus(root: Path = ROOT) -> int:
    """Return the number of CPUs that the affinity and the cgroup's limit allow."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    quotas = [
        *values(root, "", "cpu.max"),
        *values(root, "cpu", "cpu.cfs_quota_us", "cpu.cfs_period_us"),
    ]
    return max(1, min([allowed, *(quota // period for quota, period in quotas)]))


def cpu_seconds(root: Path = ROOT) -> float | None:
    """Return the CPU time that this process's cgroup has used, if it is known."""
    for (nanoseconds,) in values(root, "cpuacct", "cpuacct.usage"):
        return nanoseconds / 1e9
    return next((int(words[1]) / 1e6 for words in _words(root, "", "cpu.stat") if words[:1] == ["usage_usec"]), None)


def values(root: Path, controller: str, *names: str) -> Iterator[list[int]]:
    """Yield the numbers in these files for this process's cgroup and each ancestor that sets a limit.

    `controller` is empty for cgroup v2.
    """
    for words in _words(root, controller, *names):
        if all(word.isdecimal() for word in words):  # No limit is `max` or -1.
            yield [int(word) for word in words]


def _words(root: Path, controller: str, *names: str) -> Iterator[list[str]]:
    try:
        entries = [line.split(":", 2) for line in (root / "proc/self/cgroup").read_text().splitlines()]
    except OSError:
        return
    for own in (Path(path.lstrip("/")) for _, controllers, path in entries if controller in controllers.split(",")):
        for folder in (own, *own.parents):
            try:
                text = " ".join((root / "sys/fs/cgroup" / controller / folder / name).read_text() for name in names)
            except OSError:
                continue  # A container sees its own cgroup at the top.
            yield text.split()
