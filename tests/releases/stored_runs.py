"""Helpers for the run folders and other data that releases left in `fixtures/`."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.numpy import load_file

from paceline import cli
from tests.releases import FIXTURES, SCRIPTS
from tests.support.runs import LONGEST_SECONDS, Outcome, command, environment

KINDS = ("trainings", "frameworks", "resumable")
STOPPED_JOBS = ("trainer", "lightning")


def copy_run(release: str, name: str, tmp_path: Path) -> Path:
    """Copy a stored run, because commands write into the folder that they read."""
    (stored,) = (path for kind in KINDS for path in FIXTURES.glob(f"{release}/{kind}/{name}"))
    return shutil.copytree(stored, tmp_path / "stored")


def run_again(stored: Path, folder: Path, *arguments: str) -> Outcome:
    """Run a stored run's manifest with today's code, and check that it succeeds."""
    done = subprocess.run(
        command(stored / "manifest.yaml", folder, *arguments),
        cwd=SCRIPTS,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LONGEST_SECONDS,
    )
    assert done.returncode == 0, done.stdout
    return Outcome(done.returncode, done.stdout, folder)


def stopped_job(name: str, *options: str) -> list[str]:
    """Return Python's arguments for running a job with `keepProgress` on two local pods."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"stopped_{name}.py"]
    return ["-m", "paceline.cli", "run", "--workers", "2", "--keep-progress", *options, "--", *torchrun]


def weights(folder: Path, file: str = "weights.safetensors") -> dict[str, list[float]]:
    return {name: tensor.tolist() for name, tensor in load_file(folder / file).items()}


def weights_of_all_models(folder: Path) -> dict[str, dict[str, list[float]]]:
    """Return the weights in weights.safetensors and in each weights-N.safetensors, by the file's name."""
    further = [file.name for file in folder.glob("weights-[0-9]*.safetensors")]
    return {file: weights(folder, file) for file in ("weights.safetensors", *further)}


def output_of(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> str:
    code = cli.main([str(argument) for argument in arguments])
    output, errors = capsys.readouterr()
    assert (code, errors) == (0, "")
    return output


def lost(before: Any, after: Any, path: str = "status") -> list[str]:
    """Return the paths of values that are gone or changed. New fields are allowed."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [
            difference for key, value in before.items() for difference in lost(value, after.get(key), f"{path}.{key}")
        ]
    if isinstance(before, list) and isinstance(after, list):
        return lost(dict(enumerate(before)), dict(enumerate(after)), path)
    return [] if before == after else [f"{path}: {before!r} became {after!r}"]
