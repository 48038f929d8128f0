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


def values(root: Path, controller: str, *names: str) -> Iterator[list[int]]:
    """Yield the numbers in these files for this process's cgroup and each ancestor that sets a limit.

    `controller` is empty for cgroup v2.
    """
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
            if all(word.isdecimal() for word in text.split()):  # No limit is `max` or -1.
                yield [int(word) for word in text.split()]
