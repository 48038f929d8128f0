"""Each integration equals its framework in one process, and resumes exactly in each way."""

import csv
import json
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline_core.strategies import STRATEGIES
from tests.compatibility.integrations import AVERAGES_EACH_STEP, INTEGRATIONS, MODES
from tests.support.references import made_once
from tests.support.runs import LONGEST_SECONDS, command, environment, manifest, write

SCRIPTS = Path(__file__).with_name("frameworks")
CHECKPOINT = {"everySteps": 1, "keep": 30}
pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("integration", INTEGRATIONS, ids=[each.name for each in INTEGRATIONS]),
]


@dataclass
class Trained:
    folder: Path

    @property
    def output(self):
        return (self.folder / "output").read_text()

    def weights(self, rank=0):
        return load_file(self.folder / f"weights-{rank}.safetensors")

    def results(self, rank=0):
        return json.loads((self.folder / f"results-{rank}.json").read_text())


def train(folder, integration, mode, *arguments, workers=2, **variables):
    """Run the script under Paceline, or alone if `mode` is None."""
    folder.mkdir(exist_ok=True)
    shutil.copy(SCRIPTS / "common.py", folder)
    document = manifest(["python", "train.py"], mode or "Synchronous", workers, servers=2, checkpoint=CHECKPOINT)
    if mode == "LocalSteps":
        document["spec"]["parameterServer"]["localSteps"] = {"steps": 2}
    file = write(folder, (SCRIPTS / f"{integration.name}_script.py").read_text(), document)
    done = subprocess.run(
        command(file, folder / "run", *arguments) if mode else [sys.executable, "train.py"],
        cwd=folder,
        env=environment() | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LONGEST_SECONDS,
    )
    (folder / "output").write_text(done.stdout)
    assert done.returncode == 0, done.stdout
    return Trained(folder)


@pytest.fixture
def undisturbed(tmp_path_factory, integration):
    def trained(mode):
        key = ["integration", integration.name, mode]
        return Trained(made_once(tmp_path_factory, key, lambda folder: train(folder, integration, mode)))

    return trained


def check_complete(trained, integration):
    for rank in (0, 1):
        results = trained.results(rank)
        assert (results["steps"], results["evaluated"]) == (integration.steps, integration.evaluated)


def check_same(trained, expected, tolerance=0.0):
    for rank in (0, 1):
        torch.testing.assert_close(trained.weights(rank), expected.weights(), rtol=0, atol=tolerance)
    assert trained.results()["metrics"] == pytest.approx(expected.results()["metrics"], rel=1e-5)


def middle_checkpoint(trained):
    checkpoints = sorted((trained.folder / "run/checkpoints").glob("step-*"))
    assert len(checkpoints) > 2
    return checkpoints[len(checkpoints) // 2]


@pytest.mark.parametrize("mode", AVERAGES_EACH_STEP)
@pytest.mark.sweep_except("Synchronous-trainer", "AllReduce-accelerate", "AllReduce-lightning")
def test_run_with_a_killed_worker_matches_one_process(tmp_path, integration, mode, undisturbed):
    trained = train(tmp_path, integration, mode, KILL="1")
    assert "worker-1 rejoined" in trained.output
    assert not (tmp_path / "run/attempt-1").exists()
    check_complete(trained, integration)
    check_same(trained, undisturbed(None), tolerance=1e-7)
    assert (tmp_path / integration.own_checkpoint).exists()
    assert "clips its own" not in trained.output
    with (tmp_path / "run/steps.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if row["worker"].endswith("0")]
    assert [bool(row["loss"]) for row in rows] == [True] * integration.steps


@pytest.mark.parametrize("mode", MODES)
def test_killed_worker_gives_bit_identical_weights(tmp_path, integration, mode, undisturbed):
    trained = train(tmp_path, integration, mode, KILL="1")
    assert (tmp_path / "killed").exists()
    assert "(restart 2 of" not in trained.output
    check_complete(trained, integration)
    check_same(trained, undisturbed(mode))


@pytest.mark.parametrize("mode", MODES)
def test_full_restart_gives_bit_identical_weights(tmp_path, integration, mode, undisturbed):
    expected = undisturbed(mode)
    trained = train(tmp_path, integration, mode, "--resume", str(middle_checkpoint(expected)))
    check_complete(trained, integration)
    check_same(trained, expected)


@pytest.mark.parametrize("mode", AVERAGES_EACH_STEP)
def test_framework_checkpoint_resumes_and_survives_a_kill(tmp_path, integration, mode, undisturbed):
    expected = undisturbed(mode)
    own = str(expected.folder / integration.own_checkpoint)
    trained = train(tmp_path / "whole", integration, mode, OWN_CHECKPOINT=own)
    check_complete(trained, integration)
    if integration.name != "lightning":  # Lightning's checkpoints lack the random state.
        check_same(trained, expected)
    if integration.name != "accelerate":  # There the script has to choose between the two checkpoints.
        check_same(train(tmp_path / "killed", integration, mode, OWN_CHECKPOINT=own, KILL="1"), trained)


def test_local_steps_with_one_worker_equal_one_process(tmp_path, integration, undisturbed):
    trained = train(tmp_path, integration, "LocalSteps", workers=1)
    torch.testing.assert_close(trained.weights(), undisturbed(None).weights(), rtol=0, atol=1e-7)


@pytest.mark.parametrize("mode", sorted({*STRATEGIES} - {*MODES}))
def test_other_strategies_train_replace_and_resume(tmp_path, integration, mode):
    trained = train(tmp_path / "first", integration, mode, "--slow", "worker-0=20ms", KILL="1")
    check_complete(trained, integration)
    check_complete(
        train(tmp_path / "again", integration, mode, "--resume", str(middle_checkpoint(trained))), integration
    )
