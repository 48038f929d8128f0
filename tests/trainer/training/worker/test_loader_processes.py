"""SIGTERM to every process of a job saves a checkpoint, although a loader has processes of its own."""

import multiprocessing
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from paceline.training._torch import forkserver
from tests.support.runs import Run, eventually, manifest
from tests.support.script_edits import edited
from tests.support.trainer.preemption import SAVED
from tests.support.trainer.restarts import ended, started, steps_of

SCRIPT = """
import os, time, torch, paceline
if __name__ == "__main__":
    model = torch.nn.Linear(4, 1)
    model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
    loader = torch.utils.data.DataLoader(torch.ones(8000, 4), 4, num_workers=1, multiprocessing_context="METHOD")
    batches = iter(paceline.shard(loader))
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(next(batches)).pow(2).mean().backward()
        time.sleep(0.1)
        optimizer.step()
        print(file=open(os.environ.get("SEEN", "seen") + "-0", "a"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", ["fork", *(pytest.param(method, marks=pytest.mark.real_start) for method in ("spawn", "forkserver"))]
)
def test_sigterm_to_all_processes_saves_a_checkpoint(tmp_path: Path, method: str) -> None:
    spec = manifest(["python", "train.py"], workers=1, checkpoint={"everySteps": 100_000})
    runner = started(tmp_path, spec, edited(SCRIPT, {"METHOD": method, "STEPS": "2000"}))
    try:
        eventually(lambda: steps_of(tmp_path) >= 3 or runner.poll() is not None)
        processes = psutil.Process(runner.pid).children(recursive=True)
        for process in [*reversed(processes), psutil.Process(runner.pid)]:
            with suppress(psutil.NoSuchProcess):
                process.terminate()
    finally:
        outcome = ended(runner, tmp_path)
    assert SAVED.search(outcome.output), outcome.output
    assert "DataLoader worker" not in outcome.output
    eventually(lambda: all(_has_exited(process) for process in processes))


@pytest.mark.slow
def test_script_exits_while_loader_processes_are_alive(run: Run) -> None:
    outcome = run(edited(SCRIPT, {"METHOD": "fork", "STEPS": "2"}), workers=1, checkpoint={"everySteps": 100})
    assert outcome.code == 0, outcome.output


def test_fork_server_keeps_the_scripts_preloads() -> None:
    before = forkserver.preloaded()
    try:
        multiprocessing.set_forkserver_preload(["json"])
        forkserver.add_preload("csv")
        forkserver.add_preload("csv")
        assert forkserver.preloaded() == ["json", "csv"]
    finally:
        multiprocessing.set_forkserver_preload(before)


def _has_exited(process: psutil.Process) -> bool:
    try:
        return bool(process.status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True
