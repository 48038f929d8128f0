"""The counters of cgroups, in both versions, and with a container's own group at the top of the hierarchy."""

import pytest

from paceline.base import cgroups
from paceline.diagnosis.probe import machine_state

VERSION_1 = "5:memory:/pods/a\n4:cpu,cpuacct:/pods/a\n0::/"


def with_cgroup_file(root, own, name, text):
    for path, content in ((root / "proc/self/cgroup", own), (root / "sys/fs/cgroup" / name, text)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    return root


@pytest.mark.parametrize(
    ("own", "folder", "periods", "expected"),
    [
        ("0::/", ".", 50, (50, 40)),
        ("0::/pods/a", "pods/a", 50, (50, 40)),
        ("0::/pods/a", "pods", 50, (50, 40)),
        (VERSION_1, "cpu,cpuacct", 50, (50, 40)),
        (VERSION_1, "cpu/pods/a", 50, (50, 40)),
        ("0::/", ".", 0, None),
        ("4:cpuset:/", "cpuset", 50, None),
    ],
)
def test_throttling_is_read_from_the_nearest_group_with_a_limit(tmp_path, own, folder, periods, expected):
    text = f"usage_usec 7\nnr_periods {periods}\nnr_throttled 40\n"
    assert cgroups.cpu_periods(with_cgroup_file(tmp_path, own, f"{folder}/cpu.stat", text)) == expected


@pytest.mark.parametrize(
    ("own", "name", "text", "kills"),
    [
        ("0::/", "memory.events", "oom 3\noom_kill 2\noom_group_kill 0\n", 2),
        ("0::/pods/a", "pods/a/memory.events", "oom 3\noom_kill 2\n", 2),
        (VERSION_1, "memory/memory.oom_control", "oom_kill_disable 0\noom_kill 1\n", 1),
        (VERSION_1, "memory/memory.oom_control", "oom_kill_disable 1\noom_kill 0\n", 0),
        ("0::/", "memory.events", "", 0),
    ],
)
def test_oom_kills_are_read_from_the_cgroup(tmp_path, own, name, text, kills):
    assert cgroups.oom_kills(with_cgroup_file(tmp_path, own, name, text)) == kills


@pytest.mark.parametrize(
    ("quota", "limit", "threads"), [("50000", 0.5, 1), ("190000", 1.9, 1), ("400000", 4, 4), ("max", 8, 8)]
)
def test_fractional_cpu_quota_is_kept(tmp_path, monkeypatch, quota, limit, threads):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    root = with_cgroup_file(tmp_path, "0::/", "cpu.max", f"{quota} 100000")
    assert (cgroups.cpu_limit(root), cgroups.cpus(root)) == (limit, threads)


@pytest.mark.parametrize(("limit", "free"), [(0.5, 0.0), (1.9, 1.4)])
def test_free_cpus_end_at_a_fractional_quota(monkeypatch, limit, free):
    monkeypatch.setattr(cgroups, "cpu_limit", lambda: limit)
    monkeypatch.setattr(cgroups, "cpu_seconds", lambda: 5.0)
    monkeypatch.setattr(
        machine_state, "_growth", lambda *_: [10.0, 70.0, 5.0]
    )  # In 10 s: 7 idle CPUs, and half a used.
    assert machine_state.MachineState("node")._free_cpus() == pytest.approx(free)


@pytest.mark.parametrize(("high", "most", "room"), [("max", 900, 500), (700, 900, 300), (700, "max", 300), (1, 900, 0)])
def test_room_includes_reclaimable_slab_and_ends_at_memory_high(tmp_path, high, most, room):
    files = {"high": high, "max": most, "current": 800, "stat": "slab_reclaimable 400\nslab_unreclaimable 50"}
    for name, text in files.items():
        with_cgroup_file(tmp_path, "0::/", f"memory.{name}", f"{text}\n")
    assert cgroups.MemoryLimits(tmp_path).room() == room
