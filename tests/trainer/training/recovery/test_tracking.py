"""A script keeps one curve through a replacement, a restart and a resume."""

import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.training.checkpoint.commit import new_manifest
from paceline_core.lifecycle.launch import Role
from paceline_core.manifest import results_policy
from tests.support.inprocess import launch
from tests.support.runs import Run, environment
from tests.support.script_edits import edited

SCRIPT = """
import os
print("run ID", os.environ["PACELINE_RUN_ID"])
os.environ |= {"PACELINE_RESULTS": "unused", "PACELINE_WEIGHTS": "."}  # As in a pod with storage.
import glob, signal, time, torch, paceline
from paceline.training.recovery import snapshot_schedule
snapshot_schedule.MIN_INTERVAL = 600  # Leaves steps to replay.
print("run ID", paceline.run_id())
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
REGISTER
for step, batch in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.ones(40, 4))), 11):
    if (paceline.rank(), step) == (0, 9) and not os.path.exists("killed"):
        open("killed", "w").close()
        while not glob.glob("run-*/checkpoints/step-*/checkpoint.json"):
            time.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)
    before = paceline.replaying()
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
    assert paceline.replaying() == before
    if paceline.rank() == 0:
        with open("replayed" if before else "logged", "a") as file:
            print(step, file=file)
"""
CHECKPOINT = {"everySteps": 6}


def run_ids(output: str) -> set[str]:
    return set(re.findall(r"run ID ([0-9a-f]{32})\b", output))


def steps_in(file: Path) -> list[int]:
    return [int(line) for line in file.read_text().split()]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_replacement_logs_each_step_once(run: Run, tmp_path: Path, strategy: str) -> None:
    outcome = run(edited(SCRIPT, {"REGISTER": ""}), strategy=strategy, checkpoint=CHECKPOINT)
    assert outcome.code == 0, outcome.output
    assert len(run_ids(outcome.output)) == 1
    assert steps_in(tmp_path / "logged") == list(range(11))
    assert steps_in(tmp_path / "replayed")[-3:] == [6, 7, 8]
    (noted,) = steps_in(tmp_path / results_policy.CHECKPOINT_NOTE)
    assert (outcome.folder / f"checkpoints/step-{noted:09d}").is_dir()


@pytest.mark.slow
def test_run_id_survives_a_restart_and_a_resume(run: Run, tmp_path: Path) -> None:
    script = edited(SCRIPT, {"REGISTER": "paceline.state(best={})"})
    first = run(script, strategy="AllReduce", workers=1, checkpoint=CHECKPOINT)
    resumed = run(script, "--resume", str(first.folder), strategy="AllReduce", workers=1, checkpoint=CHECKPOINT)
    assert (first.code, resumed.code) == (0, 0), first.output + resumed.output
    assert len(run_ids(first.output)) == 1
    assert run_ids(resumed.output) == run_ids(first.output)
    assert steps_in(tmp_path / "logged") == [*range(9), *range(6, 11), *range(6, 11)]


@pytest.mark.parametrize(("stored", "read"), [("ab" * 16, "ab" * 16), (None, None), ("../elsewhere", None)])
def test_checkpoint_returns_only_a_valid_run_id(stored: str | None, read: str | None) -> None:
    assert new_manifest(replace(launch(Role.SERVER), run_id=stored), 1, [1], 1, {}, []).run_id == read


def output_with(variables: dict[str, str]) -> str:
    script = "import paceline; print('run ID', paceline.run_id(), 'run ID', paceline.run_id())"
    command = [sys.executable, "-c", script]
    return subprocess.check_output(command, env=environment() | variables, stderr=subprocess.STDOUT, text=True)


def test_each_standalone_run_has_one_id_of_its_own() -> None:
    assert len(run_ids(output_with({}) + output_with({}))) == 2
