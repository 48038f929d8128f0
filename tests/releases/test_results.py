"""The results that a release's pods stored still download."""

import shutil
from pathlib import Path

import pytest

from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from tests.releases import FIXTURES
from tests.releases.stored_runs import weights

STORED = sorted((folder.parents[1].name, folder.name) for folder in FIXTURES.glob("*/storage/*"))


@pytest.mark.parametrize(("release", "name"), STORED)
def test_released_results_download(tmp_path: Path, release: str, name: str) -> None:
    storage = shutil.copytree(FIXTURES / release / "storage" / name, tmp_path / "training")
    folder = tmp_path / "downloaded"
    Stored(Location.of_url(str(storage))).download(None, Target(folder))
    assert weights(folder) == weights(FIXTURES / release / "trainings" / name)
    notes = {file.name: file.read_text() for file in folder.rglob("notes/*")}
    assert notes == {"0.txt": "from worker 0", "1.txt": "from worker 1"}
