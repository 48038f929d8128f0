"""The counters of cgroups, in both versions, and with a container's own group at the top of the hierarchy."""

import pytest

from paceline.base import cgroups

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
