"""Checkpoints that a release saved resume and export to the same weights as in that release."""

import json
from pathlib import Path

import pytest

from paceline import cli
from tests.releases import FIXTURES
from tests.releases.stored_runs import copy_run, run_again, weights
from tests.support.script_edits import edited

STEPS_LEFT = {
    "Synchronous": 7,
    "AllReduce": 7,
    "LocalSteps": 6,
    "Trainer": 7,
    "Lightning": 7,
    "Sharded": 7,
    "Tables": 7,
    "RegisteredShards": 7,
    "Frozen": 7,
    "FrozenShards": 7,
}
CHECKPOINTS = sorted((folder.parents[1].name, folder.name) for folder in FIXTURES.glob("*/resumed/*"))
FIRST_IN_7B1C5131 = {"RegisteredShards": 4, "Frozen": 5, "FrozenShards": 5}  # With their formats.


@pytest.mark.parametrize(("name", "expected"), FIRST_IN_7B1C5131.items())
def test_fixture_has_its_declared_checkpoint_format(name: str, expected: int) -> None:
    (manifest,) = FIXTURES.glob(f"7b1c5131/resumable/{name}/checkpoints/*/checkpoint.json")
    assert json.loads(manifest.read_text())["format"] == expected


@pytest.mark.slow
# CI resumes the first checkpoint of each format, and three of the last release's.
@pytest.mark.sweep_except(
    *("a51ea20-Synchronous", "a51ea20-LocalSteps", "5c49047-AllReduce", "d6ab2bd6-Sharded", "d6ab2bd6-Tables"),
    *(
        "7b1c5131-RegisteredShards",
        "7b1c5131-FrozenShards",
        "024f7433-Frozen",
        "024f7433-AllReduce",
        "024f7433-Trainer",
    ),
)
@pytest.mark.parametrize(("release", "name"), CHECKPOINTS)
def test_released_checkpoint_resumes(tmp_path: Path, release: str, name: str) -> None:
    stored = copy_run(release, name, tmp_path)
    resumed = run_again(stored, tmp_path / "resumed", "--resume", str(stored))
    workers = len(resumed.result["workers"])
    assert resumed.output.count(f"this process trained {STEPS_LEFT[name]} steps") == workers, resumed.output
    assert weights(resumed.folder) == weights(FIXTURES / release / "resumed" / name)


@pytest.mark.slow
def test_resume_compares_itself_with_a_released_record_of_the_run(tmp_path: Path) -> None:
    stored = copy_run("610d7481", "AllReduce", tmp_path)
    manifest = stored / "manifest.yaml"
    manifest.write_text(edited(manifest.read_text(), {"replicas: 2": "replicas: 1"}))
    resumed = run_again(stored, tmp_path / "resumed", "--resume", str(stored))
    assert any("differs from its checkpoint" in warning for warning in resumed.result["warnings"]), resumed.output


@pytest.mark.parametrize(("release", "name"), CHECKPOINTS)
def test_checkpoint_commands_read_a_released_checkpoint(tmp_path: Path, release: str, name: str) -> None:
    stored = copy_run(release, name, tmp_path)
    for action in ("list", "verify", "show"):
        assert cli.main(["checkpoint", action, str(stored)]) == 0
    assert cli.main(["checkpoint", "export", str(stored), str(tmp_path / "weights.safetensors")]) == 0
    assert weights(tmp_path) == weights(FIXTURES / release / "exported" / name)
