"""Checkpoints that a release saved resume and export to the same weights as in that release."""

from pathlib import Path

import pytest

from paceline import cli
from tests.releases import FIXTURES
from tests.releases.stored_runs import copy_run, run_again, weights

STEPS_LEFT = {
    "Synchronous": 7,
    "AllReduce": 7,
    "LocalSteps": 6,
    "Trainer": 7,
    "Lightning": 7,
    "Sharded": 7,
    "Tables": 7,
}
CHECKPOINTS = sorted((folder.parents[1].name, folder.name) for folder in FIXTURES.glob("*/resumed/*"))
RESUMED = [pytest.param(*row, marks=[pytest.mark.sweep] * (row[1] == "Lightning")) for row in CHECKPOINTS]


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), RESUMED)
def test_released_checkpoint_resumes(tmp_path: Path, release: str, name: str) -> None:
    stored = copy_run(release, name, tmp_path)
    resumed = run_again(stored, tmp_path / "resumed", "--resume", str(stored))
    workers = len(resumed.result["workers"])
    assert resumed.output.count(f"this process trained {STEPS_LEFT[name]} steps") == workers, resumed.output
    assert weights(resumed.folder) == weights(FIXTURES / release / "resumed" / name)


@pytest.mark.parametrize(("release", "name"), CHECKPOINTS)
def test_checkpoint_commands_read_a_released_checkpoint(tmp_path: Path, release: str, name: str) -> None:
    stored = copy_run(release, name, tmp_path)
    for action in ("list", "verify", "show"):
        assert cli.main(["checkpoint", action, str(stored)]) == 0
    assert cli.main(["checkpoint", "export", str(stored), str(tmp_path / "weights.safetensors")]) == 0
    assert weights(tmp_path) == weights(FIXTURES / release / "exported" / name)
