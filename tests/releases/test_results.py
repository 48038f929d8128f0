"""The results that a release's pods stored still download, and a script's weights keep their files."""

import shutil
from pathlib import Path

import pytest

from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from tests.releases import FIXTURES
from tests.releases.stored_runs import copy_run, run_again, weights_of_all_models

STORED = sorted((folder.parents[1].name, folder.name) for folder in FIXTURES.glob("*/storage/*"))


@pytest.mark.parametrize(("release", "name"), STORED)
def test_released_results_download(tmp_path: Path, release: str, name: str) -> None:
    storage = shutil.copytree(FIXTURES / release / "storage" / name, tmp_path / "training")
    folder = tmp_path / "downloaded"
    Stored(Location.of_url(str(storage))).download(None, Target(folder))
    assert weights_of_all_models(folder) == weights_of_all_models(FIXTURES / release / "trainings" / name)
    notes = {file.name: file.read_text() for file in folder.rglob("notes/*")}
    assert notes == {"0.txt": "from worker 0", "1.txt": "from worker 1"}


@pytest.mark.slow
def test_released_script_with_two_models_writes_the_same_files(tmp_path: Path) -> None:
    stored = copy_run("2fecea2f", "TwoModels", tmp_path)
    written = weights_of_all_models(run_again(stored, tmp_path / "again").folder)
    assert written.keys() == {"weights.safetensors", "weights-1.safetensors"}
    assert written == weights_of_all_models(stored)
