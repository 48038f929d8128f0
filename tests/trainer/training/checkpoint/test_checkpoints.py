"""Killed runs resume from a checkpoint and end with the weights of an undisturbed run."""

import json
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file

from paceline import cli
from paceline.cli import commands
from paceline.launch.local.preflight import ARRIVALS
from paceline.training.backends.parameter_server.server.sequencer import COLUMNS
from tests.support import checkpoint_folder
from tests.support.runs import Outcome, Reference, Run
from tests.support.trainer.checkpoints import (
    CHECKPOINT,
    SAMPLE,
    SCRIPT,
    a_checkpoint,
    a_file,
    kill_and_resume,
    to_the_end,
)


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> Outcome:
    return to_the_end(reference)


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(240 + 60 * SAMPLE)
def test_synchronous_resumes_exactly_after_any_kill(
    tmp_path: Path, run: Run, undisturbed: Outcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    kill_and_resume(tmp_path, run, undisturbed, "Synchronous")


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_resume_from_final_checkpoint_reports_all_steps(run: Run, strategy: str, tmp_path: Path) -> None:
    script = """
import torch, paceline
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1), total_steps=6)
for x in paceline.shard(torch.utils.data.DataLoader(torch.ones(12, 4), batch_size=1)):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
"""
    saves = {"everySteps": 6, "to": str(tmp_path / "saved")}
    assert run(script, strategy=strategy, checkpoint=saves).code == 0
    (newest, *_) = checkpoint_folder.complete(tmp_path / "saved" / "test")
    assert int(newest.name[5:]) == 6
    again = run(script, "--resume", str(newest), strategy=strategy, checkpoint=saves)
    assert again.code == 0, again.output
    assert [(w["step"], w["total_steps"]) for w in again.result["workers"]] == [(6, 6)] * 2
    assert again.result["version"] == 6


DRAWS_ITSELF = """
import torch, paceline
class Stream:  # read in advance of a step, as a loader is
    def __init__(self): self.place = 0
    def __iter__(self): return self
    def __next__(self):
        self.place += 1
        return self.place / 10
    def state_dict(self): return {"place": self.place}
    def load_state_dict(self, state): self.place = state["place"]
torch.manual_seed(5)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule, stream = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5), Stream()
model, optimizer = paceline.distribute(model, optimizer, total_steps=10)
torch.manual_seed(paceline.rank())
paceline.state(schedule=schedule, stream=stream)
while schedule.last_epoch < 10:
    x = torch.rand(2, 4) + next(stream)
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
    schedule.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_script_without_shard_resumes_exactly(run: Run, strategy: str, tmp_path: Path) -> None:
    saves = {"everySteps": 7, "to": str(tmp_path / "saved")}
    whole = run(DRAWS_ITSELF, strategy=strategy, checkpoint=saves)
    assert whole.code == 0, whole.output
    (newest,) = checkpoint_folder.complete(tmp_path / "saved" / "test")
    again = run(DRAWS_ITSELF, "--resume", str(newest), strategy=strategy, checkpoint=saves)
    assert again.code == 0, again.output
    assert [w["step"] for w in again.result["workers"]] == [10] * 2
    assert again.result["weights_sha256"] == whole.result["weights_sha256"]


@pytest.mark.slow
def test_resume_with_more_servers_skips_corrupt_checkpoint(
    tmp_path: Path, run: Run, undisturbed: Outcome, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    place = tmp_path / "run" / "checkpoints"
    shutil.copytree(undisturbed.folder / "checkpoints", place)
    newest, second, *_ = checkpoint_folder.complete(place)
    damaged = newest / "ps-1.0.optimizer.safetensors"
    damaged.write_bytes(damaged.read_bytes()[:-1])
    resumed = run(SCRIPT, "--resume", str(tmp_path / "run"), workers=2, servers=3)
    assert resumed.code == 0, resumed.output
    assert f"skipped: {damaged}: has" in resumed.output
    assert resumed.result["resumed_from"] == str(second)
    assert resumed.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert cli.main(["checkpoint", "verify", str(tmp_path / "run")]) == 1
    assert cli.main(["checkpoint", "list", str(tmp_path / "run")]) == 0
    assert cli.main(["checkpoint", "show", str(second)]) == 0
    assert cli.main(["checkpoint", "export", str(second), str(tmp_path / "exported.safetensors")]) == 0
    exported = load_file(tmp_path / "exported.safetensors")
    assert exported.keys() == load_file(undisturbed.folder / "weights.safetensors").keys()
    assert cli.main(["run", str(tmp_path / "training.yaml"), "--resume", str(newest)]) == commands.BAD_INPUT
    output = capsys.readouterr()
    assert str(damaged) in output.err
    assert f"{second}  step {int(second.name[5:])}" in output.out


def refused(file: Path, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert cli.main(["run", str(file), *arguments]) == commands.BAD_INPUT
    return capsys.readouterr().err


def test_unusable_checkpoint_locations_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    a_checkpoint(tmp_path / "to" / "test")
    (tmp_path / "empty").mkdir()
    file = a_file(tmp_path, workers=3)
    assert "there is no checkpoint" in refused(file, capsys, "--resume", str(tmp_path / "empty"))
    assert "there is no such folder" in refused(file, capsys, "--resume", str(tmp_path / "nowhere"))
    file = a_file(tmp_path, checkpoint={**CHECKPOINT, "to": str(tmp_path / "to")})
    assert "has checkpoints of another run: resume from them (--resume" in refused(file, capsys)
    older = a_checkpoint(tmp_path / "older", step=1)
    refusal = refused(file, capsys, "--resume", str(older))
    assert "is newer than step 1, which --resume starts from, and would take precedence over this run" in refusal
    (tmp_path / "occupied").touch()
    file = a_file(tmp_path, checkpoint={**CHECKPOINT, "to": str(tmp_path / "occupied")})
    assert f"spec.checkpoint.to: {tmp_path}/occupied is not a folder" in refused(file, capsys)
    assert cli.main(["checkpoint", "list", str(tmp_path / "occupied")]) == commands.BAD_INPUT
    assert cli.main(["checkpoint", "list", str(tmp_path / "empty")]) == commands.BAD_INPUT


def test_list_continues_past_corrupt_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found, damaged = a_checkpoint(tmp_path, 4), a_checkpoint(tmp_path, 8)
    (damaged / "checkpoint.json").write_text("{")
    assert cli.main(["checkpoint", "list", str(tmp_path)]) == 1
    output = capsys.readouterr().out
    assert f"{damaged}/checkpoint.json: " in output
    assert f"{found}  step 4" in output
    assert cli.main(["checkpoint", "list", str(found)]) == 0


def test_replay_and_resume_cannot_be_combined(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = a_file(tmp_path, strategy="Asynchronous")
    found, old = a_checkpoint(tmp_path / "saved"), tmp_path / "old"
    old.mkdir()
    shutil.copy(file, old / "manifest.yaml")
    (old / ARRIVALS).touch()
    (old / "result.json").write_text(json.dumps({"result": "Succeeded", "resumed_from": str(found)}))
    assert f"resumed from {found}" in refused(file, capsys, "--replay", str(old))
    (old / "result.json").write_text(json.dumps({"result": "Succeeded"}))
    (old / ARRIVALS).write_text(f"{','.join(COLUMNS)}\njoin,4,0,0,0,0,,0\n")
    assert "restarted from a checkpoint" in refused(file, capsys, "--replay", str(old))
    assert "--resume cannot be combined with --replay" in refused(
        file, capsys, "--replay", str(old), "--resume", str(found)
    )
