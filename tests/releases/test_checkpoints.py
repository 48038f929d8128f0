"""Checkpoints of format 1, saved by a51ea20, resume to the weights that this release reaches from them."""

from pathlib import Path

import pytest

from paceline import cli
from tests.releases import FIXTURES
from tests.releases.stored_runs import copy_run, run_again, weights

STEPS_LEFT = {"Synchronous": 7, "AllReduce": 7, "LocalSteps": 6}


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STEPS_LEFT)
def test_a_released_checkpoint_resumes(tmp_path: Path, strategy: str) -> None:
    stored = copy_run("a51ea20", strategy, tmp_path)
    resumed = run_again(stored, tmp_path / "resumed", "--resume", str(stored))
    assert resumed.output.count(f"this process trained {STEPS_LEFT[strategy]} steps") == 2, resumed.output
    assert weights(resumed.folder) == weights(FIXTURES / "a51ea20/resumed" / strategy)


@pytest.mark.parametrize("strategy", STEPS_LEFT)
def test_a_released_checkpoint_opens_in_the_checkpoint_commands(tmp_path: Path, strategy: str) -> None:
    stored = copy_run("a51ea20", strategy, tmp_path)
    for action in ("list", "verify", "show"):
        assert cli.main(["checkpoint", action, str(stored)]) == 0
    assert cli.main(["checkpoint", "export", str(stored), str(tmp_path / "weights.safetensors")]) == 0
    assert weights(tmp_path).keys() == weights(stored).keys()
