"""The run monitor handles a process that exits at any point during a poll."""

import json
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from paceline.diagnosis.reports.sources import local_process
from paceline.launch.local import run_monitor
from paceline.launch.local.preflight import Request
from paceline.launch.local.replica import Replica, Start
from paceline.launch.local.restarts import RunHistory
from paceline.launch.local.run_monitor import RunMonitor
from paceline.launch.local.run_processes import Interrupts, RunProcesses
from paceline.training.model import weight_files
from paceline_core.failures.ends import End, of_exit
from paceline_core.failures.policy import Action
from paceline_core.lifecycle.timeouts import Timeouts
from paceline_core.spec import DistributedTraining
from tests.support.runs import manifest
from tests.support.trainer.merged_weights import written

pytestmark = pytest.mark.slow

WORKERS = 3
MOMENTS = 150  # in one look it is asked about 100 times whether one of them has ended
STATUS = {"workers": [{"worker": rank, "state": "training", "done": False, "kept_step": 5} for rank in range(WORKERS)]}


class MortalReplica:
    """A fake replica that is killed when `dies()` returns True."""

    was_signaled = False
    ended = why_killed = None
    output = SimpleNamespace(log_problem=None, drain=lambda _: None)
    start = SimpleNamespace(is_replacement=False)

    def __init__(self, name: str, dies: Callable[[], bool]) -> None:
        self.name, self.is_worker, self.ordinal = name, name.startswith("worker"), int(name.rpartition("-")[2])
        self.process = SimpleNamespace(pid=1, returncode=None)
        self._dies = dies

    def code(self) -> int | None:
        """Its exit code."""
        self.process.returncode = self.process.returncode or (-9 if self._dies() else None)
        return self.process.returncode

    def end(self) -> End:
        """Why it died."""
        return of_exit(self.name, -9, {})


class SomeProcesses:
    """A run's fake processes, whose `victims` are killed after `moment` exit-code queries."""

    in_place, status_url = False, ""

    def __init__(self, names: list[str], victims: set[str], moment: int) -> None:
        self.replicas = [MortalReplica(name, partial(self._dies, name in victims)) for name in names]
        self.replaced: list[str] = []
        self._left = moment

    def start_replacement(self, replica: MortalReplica, _: object) -> None:
        """Record the replacement and stop tracking the replica."""
        self.replaced.append(replica.name)
        self.replicas.remove(replica)

    def renew_certificates(self) -> None:
        """Do nothing."""

    def launcher_hint(self, _: str) -> None:
        """Return no hint."""

    def _dies(self, is_victim: bool) -> bool:
        self._left -= 1
        return is_victim and self._left < 0


@pytest.fixture
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the monitor's waits."""
    for name in ("TICK_SECONDS", "POLL_SECONDS"):
        monkeypatch.setattr(run_monitor, name, 0.0)
    monkeypatch.setattr(run_monitor.StoppedProcesses, "overdue", lambda *_: {})


def a_monitor(mode: str, folder: Path, processes: Any, status: dict[str, Any] | None) -> RunMonitor:
    document = manifest(["true"], mode, workers=WORKERS, checkpoint={"everySteps": 100})
    request = Request(folder, "", DistributedTraining.model_validate(document), folder, timeouts=Timeouts(settle=0.0))
    display: Any = SimpleNamespace(note=lambda _: None, line=None, waits=lambda: None)
    monitor = RunMonitor(RunHistory(request), processes, display, Interrupts())
    monitor._fetch_status = lambda: status  # type: ignore[method-assign]
    return monitor


def names(mode: str) -> list[str]:
    return [*(f"worker-{rank}" for rank in range(WORKERS)), "coordinator-0" if mode == "AllReduce" else "ps-0"]


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize(
    ("mode", "victim"),
    [
        ("AllReduce", "worker-0"),
        ("AllReduce", "worker-2"),
        ("AllReduce", "coordinator-0"),
        ("Synchronous", "worker-1"),
        ("Asynchronous", "worker-0"),
    ],
)
def test_process_killed_at_any_moment_is_replaced_alone(mode: str, victim: str, tmp_path: Path) -> None:
    for moment in range(MOMENTS):
        processes: Any = SomeProcesses(names(mode), {victim}, moment)
        monitor = a_monitor(mode, tmp_path, processes, STATUS)
        while not processes.replaced:
            assert not monitor._failed(), f"{victim} was killed at question {moment}"
        assert processes.replaced == [victim]


@pytest.mark.usefixtures("at_once")
@pytest.mark.parametrize("mode", ["AllReduce", "Synchronous", "Asynchronous"])
def test_run_fails_if_all_processes_are_killed_at_once(mode: str, tmp_path: Path) -> None:
    for moment in range(MOMENTS):
        processes: Any = SomeProcesses(names(mode), set(names(mode)), moment)
        monitor = a_monitor(mode, tmp_path, processes, None)
        monitor._poll = lambda: None  # There is no status to get, and without its waits the poller would spin.
        monitor.wait_for_exit()
        assert monitor._failure, f"they were killed at question {moment}"
        assert monitor._verdict.action is Action.RESTART


def test_display_keeps_updating_while_status_poll_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_monitor, "POLL_SECONDS", 0.0)
    updates, processes = list[float](), SomeProcesses(["worker-0"], set(), 0)
    processes.replicas = [MortalReplica("worker-0", lambda: len(updates) == 10)]
    with socket.create_server(("127.0.0.1", 0)) as silent:
        processes.status_url = f"http://127.0.0.1:{silent.getsockname()[1]}/status"
        monitor = a_monitor("AllReduce", tmp_path, processes, None)
        monitor._display.waits = lambda: updates.append(time.monotonic())  # type: ignore[method-assign]
        monitor.wait_for_exit()
    assert updates[-1] - updates[0] < local_process.SECONDS


def test_stopping_a_run_gives_workers_time_to_save() -> None:
    request = SimpleNamespace(timeouts=Timeouts(worker_exit=0.0))
    spec = DistributedTraining.model_validate(manifest(["true"])).spec
    until, signals = time.monotonic() + 0.3, list[int]()
    worker = SimpleNamespace(
        is_worker=True,
        code=lambda: 0 if time.monotonic() > until else None,
        is_left=lambda: time.monotonic() <= until,
        signal=signals.append,
        release_signal=lambda: None,
        is_saving=lambda: False,
    )
    processes: Any = SimpleNamespace(replicas=[worker], _grace=30.0, request=request, spec=spec)
    RunProcesses.stop(processes, Interrupts(), is_unmodified=False)
    assert signals == [signal.SIGTERM]


def test_thread_count_follows_cpu_affinity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("paceline.base.cgroups.values", lambda *_: [])  # This machine may have a quota.
    threads: Any = RunProcesses._threads
    assert threads.fget(SimpleNamespace(_members=["ps-0", "worker-0"])) == 4


LOADS = """
import os, torch
class Items(torch.utils.data.Dataset):
    def __len__(self): return 1
    def __getitem__(self, _): {}
if __name__ == "__main__": list(torch.utils.data.DataLoader(Items(), num_workers=1))
"""


@pytest.mark.parametrize(
    ("ends", "is_killed"), [("os.kill(os.getpid(), 9)", True), ("raise ValueError('mine')", False)]
)
def test_killed_data_loader_counts_as_a_killed_worker(ends: str, is_killed: bool, tmp_path: Path) -> None:
    (tmp_path / "load.py").write_text(LOADS.format(ends))  # A fork server imports the dataset's class from a file.
    command = [sys.executable, "load.py"]
    replica = Replica(Start("worker-0", command, {}, tmp_path, tmp_path / "log", tmp_path / "failure", ()), print)
    replica.process.wait(120)
    replica.output.drain(60)
    assert replica.end().is_killed == is_killed, replica.end()


@pytest.mark.parametrize("missing", [0, 1])
@pytest.mark.parametrize(("interrupts", "code", "result"), [(2, 130, "Interrupted"), (0, 1, "Failed")])
def test_result_is_written_when_a_weight_shard_is_missing(
    missing: int, interrupts: int, code: int, result: str, tmp_path: Path
) -> None:
    written(tmp_path, torch.nn.BatchNorm1d(4), 2)
    (tmp_path / weight_files.shard_file(missing)).unlink()
    monitor, notes = a_monitor("Synchronous", tmp_path, SomeProcesses(names("Synchronous"), set(), 0), None), []
    monitor._display = SimpleNamespace(note=notes.append, failure=notes.append, result=lambda _: None)  # type: ignore[assignment]
    monitor._interrupts.count = interrupts
    assert monitor.conclude() == code
    assert json.loads((tmp_path / "result.json").read_text())["result"] == result
    assert re.search(r"the weights were not written: \w+ has \d+ bytes", str(notes))
