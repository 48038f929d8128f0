"""A local run recovers from killed processes and ends like an undisturbed one."""

import csv
import os
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from paceline.launch.local.preflight import Request
from paceline.launch.local.restarts import RunHistory
from paceline.launch.local.run_options import RunOptions
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.restore import Restored
from paceline.training.checkpoint.storage.checkpoint_folder import Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline_core.errors import BatchNeeded, CheckpointDamaged
from paceline_core.failures.ends import of_exit
from paceline_core.lifecycle.launch import NEWEST, ProcessSettings, Role
from paceline_core.spec import DistributedTraining, TrainingSpec
from tests.support import checkpoint_folder
from tests.support.runs import (
    Reference,
    Run,
    eventually,
    manifest,
)
from tests.support.script_edits import edited
from tests.support.seeds import chosen_seed
from tests.support.trainer.checkpoints import CHECKPOINT, SCRIPT, STEPS, a_checkpoint
from tests.support.trainer.restarts import PLATEAU, ended, held_after, killed_when, release, saving, started, steps_of

SAMPLE = int(os.environ.get("PACELINE_KILL_STEPS", "1"))  # kills; `make sweep` has more


@pytest.mark.slow
@pytest.mark.scalable
@pytest.mark.timeout(240 + 60 * SAMPLE)
def test_killing_a_server_gives_the_same_weights(tmp_path: Path, reference: Reference) -> None:
    seed = chosen_seed()
    print(f"seed {seed}")
    rng = random.Random(seed)
    slow = edited(SCRIPT, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.02)"})
    strategy = "Synchronous"
    undisturbed = reference(saving(strategy), SCRIPT)
    for number in range(SAMPLE):
        folder = tmp_path / str(number)
        folder.mkdir()
        name, step = rng.choice(["ps-0", "ps-1"]), rng.randrange(1, STEPS)
        print(f"killed around step {step}: {name}")
        runner = started(folder, saving(strategy), held_after(step + 1, slow))
        killed_when(runner, name, lambda: steps_of(folder) >= step)  # noqa: B023
        release(folder)
        outcome = ended(runner, folder)
        assert outcome.code == 0, outcome.output
        assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
        assert outcome.result["restarts"] or step > STEPS - 4, "it was killed, and not at the end"
        for restart in outcome.result["restarts"]:
            assert (restart["replica"], restart["alone"]) == (name, False)
            assert "SIGKILL" in restart["message"]
            assert restart["step"] is None or restart["step"] <= step + 1
            assert (folder / "run/attempt-1/logs").is_dir()
            assert f"{name}: was killed by signal SIGKILL" in outcome.output


DIES_WHEN_SAVED = """
import glob, os, time
def dies():
    while not glob.glob(os.environ["PACELINE_OUTPUT"] + "/checkpoints/*/checkpoint.json"): time.sleep(0.05)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_run_restarts_from_checkpoint_up_to_backoff_limit(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    counted = "        step += 1\n"
    dies = DIES_WHEN_SAVED + edited(
        SCRIPT,
        {
            "loader = ": f"{PLATEAU}\nloader = ",
            counted: f"{counted}        time.sleep(0.1)\n        if epoch == 1 and step in (3, 13): dies()\n",
        },
    )
    outcome = run(dies, workers=2, strategy="AllReduce", checkpoint={"everySteps": 10}, runPolicy={"backoffLimit": 2})
    assert outcome.code == 1
    assert [restart["step"] for restart in outcome.result["restarts"]] == [10, 10]
    assert "restart from the checkpoint of step 10 (restart 2 of 2)" in outcome.output
    goodput = outcome.result["goodput"]
    assert goodput["lost"]["restart"] > 0
    assert goodput["seconds"] == pytest.approx(outcome.result["duration_seconds"], abs=0.5)
    assert goodput["productive"] + sum(goodput["lost"].values()) == pytest.approx(goodput["seconds"])


@pytest.mark.slow
def test_script_error_is_not_retried(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    outcome = run(
        edited(
            SCRIPT, {"        step += 1\n": "        step += 1\n        if step == 9: raise RuntimeError('mine')\n"}
        ),
        workers=2,
        servers=1,
        checkpoint=CHECKPOINT,
    )
    assert outcome.code == 1
    assert outcome.result["restarts"] == []
    assert "mine" in outcome.result["error"]["message"]


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 1])
def test_replaced_asynchronous_worker_resumes_at_its_step(tmp_path: Path, victim: int) -> None:
    """The replacement takes each step once and repeats no finished epoch."""
    document = manifest(["python", "train.py"], strategy="Asynchronous", workers=2, checkpoint={"everySteps": 1000})
    slow = edited(SCRIPT, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.1)"})
    runner = started(tmp_path, document, slow)
    for kills in (1, 2):
        steps_before = steps_of(tmp_path, victim)
        killed_when(runner, f"worker-{victim}", lambda: steps_of(tmp_path, victim) >= steps_before + 7)  # noqa: B023
        eventually(lambda: (tmp_path / "output").read_text().count("rejoined at step") == kills)  # noqa: B023
    outcome = ended(runner, tmp_path)
    assert outcome.code == 0, outcome.output
    assert [restart["alone"] for restart in outcome.result["restarts"]] == [True, True]
    for worker in range(2):
        with (outcome.folder / "steps.csv").open() as file:
            steps = [int(row["step"]) for row in csv.DictReader(file) if row["worker"] == str(worker)]
        assert steps == sorted(set(steps)), "none is reported twice"
        assert steps[-1] == STEPS


DIES = """
import os, signal, time, torch, paceline
model = torch.nn.Linear(8, 8)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
first = paceline.rank() == 1 and not os.path.exists("died")
for step in range(40):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    time.sleep(0.05 if step < 30 else 0.2)  # the others' last steps are made after its return
    optimizer.step()
    if first and step == 5:
        open("died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_checkpoints_continue_after_a_worker_is_lost(tmp_path: Path) -> None:
    document = manifest(["python", "train.py"], strategy="Asynchronous", workers=2, checkpoint={"everySteps": 1})
    outcome = ended(started(tmp_path, document, DIES), tmp_path)
    assert outcome.code == 0, outcome.output
    (restart,) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"]) == ("worker-1", True)
    newest = checkpoint_folder.complete(outcome.folder / "checkpoints")[0]
    assert int(newest.name[5:]) > outcome.result["version"] - 10, outcome.output


def test_restore_picks_the_newest_undamaged_checkpoint(tmp_path: Path) -> None:
    launch = ProcessSettings(
        Role.SERVER,
        0,
        "test",
        "00" * 16,
        TrainingSpec.model_validate(manifest(["true"], checkpoint={"everySteps": 1, "to": str(tmp_path)})["spec"]),
        ("127.0.0.1:1",),
        resume=NEWEST,
    )
    assert Restored.of(launch) is None
    for step in (4, 8):
        path = checkpoint_folder.of_step(tmp_path / "test", step)
        path.mkdir(parents=True)
        checkpoint_folder.commit(path, Manifest(step, (step,), "test", "ab", 1.5, 1, 2))
    restored = Restored.of(launch)
    assert restored is not None
    assert (restored.manifest.step, restored.passed_over) == (8, [])
    written = path / "checkpoint.json"
    written.write_text(edited(written.read_text(), {"1.5": "2.5"}))
    restored = Restored.of(launch)
    assert restored is not None
    assert restored.manifest.step == 4
    assert str(written) in restored.passed_over[0]
    (tmp_path / "test/step-000000004/checkpoint.json").write_text("{}")
    with pytest.raises(CheckpointDamaged, match="step-000000004"):
        Restored.of(launch)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.sweep_except("Synchronous")
def test_script_ending_before_the_resume_position_fails(tmp_path: Path, reference: Reference, strategy: str) -> None:
    """This happens with early stopping that counts the skipped epochs."""
    first = reference(saving(strategy), SCRIPT)
    stops = edited(SCRIPT, {"range(3)": "range(1)"})
    outcome = ended(started(tmp_path, saving(strategy), stops, ["--resume", str(first.folder)]), tmp_path)
    assert (outcome.code, outcome.result["result"]) == (1, "Failed"), outcome.output
    assert "the script ended before it reached the checkpoint's data position" in outcome.result["error"]["message"]
    assert outcome.result["restarts"] == [], "it would end so again"


NEEDS_A_BATCH = edited(
    SCRIPT, {"    each_epoch.step()\n": "    each_epoch.step(); print('last loss', loss.item(), flush=True)\n"}
)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce", "Asynchronous"])
@pytest.mark.parametrize("victim", ["worker-1", "all"])
def test_script_using_the_last_loss_after_its_loop_resumes(tmp_path: Path, strategy: str, victim: str) -> None:
    """The script fails in a skipped epoch, and is restarted with one batch for each such epoch."""
    expected = ended(started(tmp_path, saving(strategy), NEEDS_A_BATCH), tmp_path)
    folder = tmp_path / "killed"
    folder.mkdir()
    slow = edited(NEEDS_A_BATCH, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.05)"})
    runner = started(folder, saving(strategy), slow)
    restart_triggers = ("worker-0", "worker-1") if strategy == "AllReduce" else ("ps-0",)
    for lost in restart_triggers if victim == "all" else (victim,):
        killed_when(runner, lost, lambda: steps_of(folder, 1) >= 18)  # in the second epoch
    outcome = ended(runner, folder)
    assert outcome.code == 0, outcome.output
    assert (
        "NameError: name 'loss' is not defined: the script failed in an epoch that the resume skips" in outcome.output
    )
    if strategy != "Asynchronous":
        assert outcome.result["weights_sha256"] == expected.result["weights_sha256"], outcome.output


def a_history(folder: Path, resume: Path, strategy: str = "Synchronous", **checkpoint: Any) -> RunHistory:
    """Return the history of a run that resumed from this checkpoint."""
    document = manifest(["true"], strategy, checkpoint={"everySteps": 100} | checkpoint)
    (folder / "logs").mkdir(parents=True)
    (folder / "manifest.yaml").touch()
    return RunHistory(Request(folder, "", DistributedTraining.model_validate(document), folder, resume=Folder(resume)))


PRINTS_THE_LAST_LOSS = """
import torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
model, optimizer = paceline.distribute(model, torch.optim.AdamW(model.parameters()))
batches = paceline.shard(torch.utils.data.DataLoader(torch.randn(8, 2), shuffle=True))
for epoch in paceline.epochs(batches, 3):
    for x in batches:
        optimizer.zero_grad()
        (loss := model(x).square().sum()).backward()
        optimizer.step()
    print(loss.item())
"""


@pytest.mark.slow
def test_script_using_the_last_loss_resumes_at_the_end_of_an_epoch(run):
    first = run(PRINTS_THE_LAST_LOSS, strategy="AllReduce", checkpoint={"everySteps": 8})
    resumed = run(
        PRINTS_THE_LAST_LOSS, "--resume", str(first.folder / "checkpoints/step-000000008"), strategy="AllReduce"
    )
    assert resumed.code == 0, resumed.output
    assert resumed.result["weights_sha256"] == first.result["weights_sha256"]
    assert "this run saves no further checkpoints" in resumed.output


def test_script_that_has_not_yet_distributed_its_sharded_model_keeps_its_checkpoint(tmp_path: Path) -> None:
    history = a_history(tmp_path / "run", a_checkpoint(tmp_path / "elsewhere", 7), to=str(tmp_path / "to"))
    a_checkpoint(tmp_path / "to/test", 9)
    history.is_unmodified = True
    message = history.prepare_restart(history.judge([of_exit("worker-0", -9, {})]))
    assert "restart from the checkpoint of step 9" in message


def test_restart_ignores_preexisting_checkpoints(tmp_path: Path) -> None:
    a_checkpoint(tmp_path / "to/test", 3)
    named = a_checkpoint(tmp_path / "elsewhere", 7)
    history = a_history(tmp_path / "run", named, to=str(tmp_path / "to"))
    message = history.prepare_restart(history.judge([of_exit("ps-0", -9, {})]))
    assert "restart from the checkpoint of step 7" in message
    assert history.request.resume == Folder(named)
    assert history.resume_hint() == "no checkpoint was saved"
    a_checkpoint(tmp_path / "to/test", 9)
    assert str(history.resume_hint()).startswith("saved: step 9; to resume: paceline run ")


def test_batch_needed_restart_is_not_counted(tmp_path: Path) -> None:
    history = a_history(tmp_path / "run", a_checkpoint(tmp_path / "elsewhere", 7))

    def replaced(code: int, kind: str) -> str:
        return history.replaced(history.judge([of_exit("worker-0", code, {"kind": kind})], lambda _: True), None)

    messages = [replaced(1, BatchNeeded.__name__) for _ in range(4)]
    assert [message for message in messages if "It is replaced (not counted as a restart)" not in message] == []
    assert "It is replaced (restart 1 of 3)" in replaced(-9, "")


def test_resume_hint_uses_the_invoked_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", [".venv/bin/paceline", "run"])
    monkeypatch.setenv("PATH", "")
    history = a_history(tmp_path / "run", a_checkpoint(tmp_path / "run/checkpoints", 5))
    assert "to resume: .venv/bin/paceline run " in str(history.resume_hint())


def test_resume_hint_repeats_the_options(tmp_path: Path) -> None:
    run = tmp_path / "run"
    history = a_history(run, a_checkpoint(run / "checkpoints", 5))
    options = RunOptions(workers=1, checkpoint_every="60s", arguments=["a b"])
    history.request = replace(history.request, file=Path("train.py"), options=options)
    assert str(history.resume_hint()).endswith(f"train.py --resume {run} --workers 1 --checkpoint-every 60s -- 'a b'")


def test_resume_hint_for_stdin_uses_the_manifest_copy(tmp_path: Path) -> None:
    history = a_history(tmp_path / "run", a_checkpoint(tmp_path / "run/checkpoints", 5))
    history.request = replace(history.request, file=Path("/dev/stdin"))
    run = tmp_path / "run"
    assert str(history.resume_hint()).endswith(f"paceline run {run}/manifest.yaml --resume {run}")


def test_coordinator_is_replaced_although_the_resumed_checkpoint_is_damaged(tmp_path: Path) -> None:
    named = a_checkpoint(tmp_path / "elsewhere", 5)
    history = a_history(tmp_path / "run", named, "AllReduce")
    (named / "checkpoint.json").write_text("{")
    status = {"version": 9, "goodput": {"seconds": 2.0, "productive": 1.0, "lost": {}}}
    verdict = history.judge([of_exit("coordinator-0", -9, {})], lambda _: True)
    assert "It is replaced (restart 1 of 3)" in history.replaced(verdict, status)


def test_resume_hint_does_not_wait_for_the_object_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    history = a_history(tmp_path / "run", a_checkpoint(tmp_path, 5), to="s3://bucket/place")
    monkeypatch.setattr(
        CheckpointLocation, "complete", lambda self: pytest.fail(f"waits {self.timeout} s") if self.timeout != 0 else []
    )
    assert history.resume_hint() == "no checkpoint was saved"
