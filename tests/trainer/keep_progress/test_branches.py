"""`paceline run --branch` with real Trainer and Lightning scripts on two local pods."""

import json
import math
import re
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from tests.support import runs
from tests.trainer.keep_progress.jobs import SCRIPTS, TORCHRUN

pytestmark = pytest.mark.slow
TRAINER = (
    "tuned_trainer --use_cpu --report_to none --disable_tqdm true --per_device_train_batch_size 2 --logging_steps 1 "
    "--eval_strategy steps --eval_steps 4 --save_steps 4 --learning_rate 0.01 --lr_scheduler_type constant"
)


class Experiments:
    """A folder in which each run has the run folder `runs/NAME` and the output folder `NAME`."""

    def __init__(self, folder, script):
        self.folder = folder
        self._script = script

    def paceline(self, *words, code=0):
        command = [sys.executable, "-P", "-m", "paceline.cli", *words]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(command, cwd=self.folder, env=runs.environment(), timeout=200, **pipes)
        assert done.returncode == code, done.stdout
        return " ".join(done.stdout.split())

    def run(self, name, arguments, options="--keep-progress", output=None, code=0):
        script, *words = f"{self._script} {arguments}".split()
        words += ["--out" if "lightning" in script else "--output_dir", output or name]
        own = f"run --workers 2 --run-dir runs/{name} {options} --".split()
        return self.paceline(*own, *TORCHRUN, str(SCRIPTS / f"{script}.py"), *words, code=code)

    def files(self, name):
        paths = [*(self.folder / name).rglob("*"), *(self.folder / "runs" / name).rglob("*")]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def history(self, name, key):
        rows = json.loads((self.folder / name / "trainer_state.json").read_text())["log_history"]
        return {row["step"]: row[key] for row in rows if key in row}

    def steps(self, name):
        rows = map(str.split, (self.folder / f"{name}.steps").read_text().splitlines())
        return [(int(step), int(epoch), float(rate)) for step, epoch, rate in rows]

    def reported(self, name):
        return dict(json.loads((self.folder / "runs" / name / "timeline.json").read_text())[-1]["reported"])


@pytest.fixture(scope="module")
def trainer(tmp_path_factory):
    experiments = Experiments(tmp_path_factory.mktemp("trainer"), TRAINER)
    experiments.run("first", "--max_steps 16")
    return experiments


@pytest.fixture(scope="module")
def lightning(tmp_path_factory):
    experiments = Experiments(tmp_path_factory.mktemp("lightning"), "tuned_lightning")
    experiments.output = experiments.run("first", "")
    return experiments


def test_trainer_branch_has_its_own_schedule_and_changes_no_earlier_file(trainer):
    before = trainer.files("first")
    settings = "--max_steps 20 --learning_rate 0.002 --lr_scheduler_type linear --eval_steps 5"
    output = trainer.run("lower", settings, "--branch runs/first@8")
    rates = trainer.history("lower", "learning_rate")
    assert rates == pytest.approx({step: 0.01 if step <= 8 else 0.002 * (21 - step) / 20 for step in range(1, 21)})
    assert trainer.files("first") == before
    assert "branching from runs/first at step 8" in output
    assert "--max_steps: 20 instead of 16" in output
    described = trainer.paceline("describe", "runs/lower")
    assert "Branched from runs/first at step 8. --" in described
    assert "--max_steps: 20 instead of 16" in described

    for name, steps in (("first", [4, 8, 12, 16]), ("lower", [10, 15, 20])):
        own = trainer.history(name, "eval_loss")
        assert trainer.reported(name)["eval_loss"] == [[step, own[step]] for step in steps]
    trainer.paceline("report", "runs/first", "runs/lower", "-o", "both.html")
    page = (trainer.folder / "both.html").read_text()
    assert "The final eval_loss is" in page
    assert "eval_loss, by step" in page
    assert re.findall("<td[^>]*>(.*?)</td>", page)[:3] == ["highest learning rate (measured)", "0.01", "0.0012"]


def test_trainer_branch_with_more_steps_equals_a_longer_run(trainer):
    trainer.run("longer", "--max_steps 24", "--branch runs/first")
    trainer.run("whole", "--max_steps 24")
    own, expected = (load_file(trainer.folder / name / "model.safetensors") for name in ("longer", "whole"))
    torch.testing.assert_close(own, expected, rtol=0, atol=0)


def test_resume_with_other_settings_points_to_a_branch(trainer):
    trainer.run("short", "--max_steps 4")
    output = trainer.run("again", "--max_steps 4 --learning_rate 0.1", "--resume runs/short")
    assert "use --branch instead of --resume" in output


def test_trainer_branch_with_another_batch_size_begins_the_next_epoch(trainer):
    output = trainer.run("larger", "--max_steps 10 --per_device_train_batch_size 4", "--branch runs/first@4")
    assert "so the next epoch begins" in output
    assert [trainer.history("larger", "epoch")[step] for step in (4, 5, 10)] == pytest.approx([0.4, 1.2, 2.2])


@pytest.mark.parametrize(
    ("arguments", "step", "output", "message"),
    [
        ("--max_steps 20", "@7", None, "it has checkpoints only at the steps 4, 8, 12, 16"),
        ("--max_steps 20", "", "first", "which has that run's checkpoints; give it another output folder"),
        ("--max_steps 16", "", None, "at step 16, this training would end there; give it more steps or epochs"),
    ],
    ids=["no such step", "same folder", "no step left"],
)
def test_branch_that_cannot_work_fails_once_and_changes_nothing(trainer, arguments, step, output, message):
    before = trainer.files("first")
    name = f"wrong-{len(message)}"
    assert message in trainer.run(name, arguments, f"--branch runs/first{step}", output, code=1)
    assert json.loads((trainer.folder / "runs" / name / "result.json").read_text())["restarts"] == []
    assert trainer.files("first") == before


def test_branch_stays_out_of_a_folder_whose_checkpoints_have_only_the_model(trainer):
    # The script fails as it exports the model, so that Paceline's own save stays.
    (trainer.folder / "light/model.safetensors").mkdir(parents=True)
    trainer.run("light", "--max_steps 4 --save_only_model true", code=1)
    before = trainer.files("light")
    arguments = "--max_steps 8 --save_only_model true --save_total_limit 1"
    assert "give it another output folder" in trainer.run("into", arguments, "--branch runs/light", "light", code=1)
    assert trainer.files("light") == before


def test_lightning_branch_has_its_own_schedule_and_its_own_best_checkpoint(lightning):
    before = lightning.files("first")
    output = lightning.run("lower", "--lr 0.001 --epochs 3 --period 20", "--branch runs/first@8")
    steps, epochs, rates = zip(*lightning.steps("lower"), strict=True)
    assert (steps, epochs) == (tuple(range(9, 19)), (1,) * 4 + (2,) * 6)
    assert rates == pytest.approx([0.0005 * (1 + math.cos(math.pi * (step - 1) / 20)) for step in steps])
    assert re.search(r"best: \S+/lower/best.ckpt", output)
    assert lightning.files("first") == before
    logged = float(re.search(r"val_loss: (\S+)", output)[1])
    assert lightning.reported("lower")["val_loss"][-1] == [18, pytest.approx(logged)]


def test_lightning_branch_with_more_epochs_equals_a_longer_run(lightning):
    lightning.run("longer", "--epochs 3", "--branch runs/first")
    lightning.run("whole", "--epochs 3")
    own, expected = (torch.load(lightning.folder / f"{name}.pt") for name in ("longer", "whole"))
    torch.testing.assert_close(own, expected, rtol=0, atol=0)


def test_lightning_branch_with_another_batch_size_begins_the_next_epoch(lightning):
    lightning.run("larger", "--batch 4", "--branch runs/first@4")
    assert [row[:2] for row in lightning.steps("larger")] == [(5, 1), (6, 1), (7, 1)]


def test_lightning_branch_has_its_own_patience(lightning):
    lightning.run("stopped", "--epochs 4 --patience 1")
    lightning.run("patient", "--epochs 4 --patience 9", "--branch runs/stopped")
    assert [lightning.steps(name)[-1][0] for name in ("stopped", "patient")] == [12, 24]
