"""A worker's memory is measured by part, and reaches /status, the warnings and the metrics."""

import mmap
import resource
import sys
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from prometheus_client import generate_latest

from paceline.base import cgroups
from paceline.diagnosis._torch import entry_points
from paceline.diagnosis.analysis.worker_memory import WorkerMemory
from paceline.diagnosis.observe.analysis import JobAnalysis
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.probe import memory_watch
from paceline.diagnosis.probe.memory_watch import MemoryWatch
from paceline.diagnosis.telemetry import metrics
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.memory import Growth, MemoryStatus
from paceline_core.spec import Level
from tests.support.observed_jobs import record, write_ranks

CPU = torch.device("cpu")
SIZE = 64 << 20
LEAKING = WorkerFacts(memory=MemoryStatus(5000, growth=(Growth("process", 50_000, 600, True),)))
V2 = {"job/memory.max": 900, "job/memory.current": 800, "job/memory.stat": "active_file 100\ninactive_file 200"}
V1 = {
    "memory/memory.limit_in_bytes": 900,
    "memory/memory.usage_in_bytes": 800,
    "memory/memory.stat": "inactive_file 0\ntotal_inactive_file 500",
}


@pytest.mark.parametrize(("files", "room"), [({}, 2048), (V2, 400), (V1, 600), (V2 | {"job/memory.max": "max"}, 2048)])
def test_room_ends_at_the_nearest_limit_and_includes_the_page_cache(
    tmp_path: Path, files: dict[str, object], room: int
) -> None:
    machine = {"proc/self/cgroup": "4:memory:/job/task\n0::/job/task", "proc/meminfo": "MemAvailable:   2 kB"}
    for name, text in (machine | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cgroups.MemoryLimits(tmp_path).room() == room


def test_growth_is_urgent_near_the_limit_of_the_process_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_urgent(limit):
        limits = {resource.RLIMIT_DATA: limit}
        monkeypatch.setattr(resource, "getrlimit", lambda kind: (limits.get(kind, resource.RLIM_INFINITY),) * 2)
        watch = MemoryWatch(CPU, tmp_path)
        for seconds in range(0, 60, 2):
            size = 900_000 + 10_000 * seconds
            (tmp_path / "proc/self/status").write_text(f"RssAnon: {size} kB\nVmData: {size} kB\n")
            watch.read((), seconds)
        return any(each.is_urgent for each in watch.status.growth)

    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemAvailable: 900000000 kB\n")
    assert (is_urgent(1_600_000 << 10), is_urgent(resource.RLIM_INFINITY)) == (True, False)


def test_memory_is_unknown_without_proc(tmp_path: Path) -> None:
    watch = MemoryWatch(CPU, tmp_path)
    assert (watch.read((), 1), watch.status) == (False, None)


@pytest.mark.skipif(sys.platform != "linux", reason="machine: no /proc")
@pytest.mark.parametrize("kind", ["copied", "shared", "file"])
def test_loaders_count_only_the_pages_that_they_copy(tmp_path: Path, kind: str) -> None:
    data = np.memmap(tmp_path / "data", mode="w+", shape=SIZE) if kind == "file" else np.ones(SIZE, np.uint8)
    pages = data[:: mmap.PAGESIZE]

    def touch(_: int) -> object:
        return pages.sum() if kind == "shared" else pages.fill(2)

    loader = torch.utils.data.DataLoader(range(9), num_workers=2, worker_init_fn=touch, multiprocessing_context="fork")
    batches = iter(loader)
    next(batches)
    watch = MemoryWatch(CPU)
    watch.read(entry_points.loader_pids(batches), 1)
    assert watch.status is not None
    assert (watch.status.loaders >= 2 * SIZE) == (kind == "copied")


def test_loader_growth_far_from_the_known_limit_is_seen_although_scans_are_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_watch, "time", SimpleNamespace(thread_time=count(step=0.015).__next__))
    for name, text in {
        "self/status": "RssAnon: 900000 kB\n",
        "meminfo": "MemAvailable: 900000000 kB\n",
        "7/smaps_rollup": "",
    }.items():
        (tmp_path / "proc" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "proc" / name).write_text(text)
    watch = MemoryWatch(CPU, tmp_path)
    for seconds in range(0, 60, 2):
        (tmp_path / "proc/7/smaps_rollup").write_text(f"Private_Dirty: {10_000 + 4000 * seconds} kB\n")
        watch.read([7], seconds)
    assert watch.status is not None
    assert ([each.part for each in watch.status.growth], watch.status.is_level) == (["loaders"], False)


def test_workers_that_leak_together_get_one_warning_and_one_series(caplog: pytest.LogCaptureFixture) -> None:
    instruments = metrics.of_server("t", 0, Level.AGGREGATED)
    memory = WorkerMemory(instruments)
    for report, series in [(LEAKING, 1), (LEAKING, 1), (WorkerFacts(memory=MemoryStatus()), 0)]:
        for rank in range(50):
            memory.add(rank, report)
        memory.export(lambda _: True)
        assert generate_latest(instruments).count(b"memory_left_seconds{") == series
    (warning,) = memory.warnings
    assert "worker-0 may run out of memory in 10 min: the training process's memory grows by 3.0 MB/min" in warning
    assert caplog.messages == [f"paceline warning: {warning}"]


def test_observed_rank_keeps_its_memory_after_it_has_died(tmp_path: Path) -> None:
    _, writer = write_ranks(tmp_path, "a" * 8, [0, 1], 2, ends=False)
    writer.append([replace(record(1, [31]), facts=LEAKING)])
    result = JobAnalysis(Settings(str(tmp_path), "a" * 8, "job", 300)).finish(137).to_json()
    assert [worker["memory"] and worker["memory"]["process"] for worker in result["workers"]] == [None, 5000]
