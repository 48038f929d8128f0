"""The working directories that a release's pods stored before any success still download and restore."""

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from paceline.client.results import Stored, Target
from paceline.client.storage import Location
from paceline.launch.results.pod_results import StoredResults
from paceline.launch.results.result_files import PodState
from paceline.launch.results.working_directory import WorkingDirectory
from paceline_core.lifecycle.launch import RUN_ID, Role
from tests.releases import FIXTURES
from tests.support.inprocess import launch

FIRST_UID = "11111111-1111-1111-1111-111111111111"  # See record_working_directory.py.
SECOND_UID = "22222222-2222-2222-2222-222222222222"
NEW_UID = "33333333-3333-3333-3333-333333333333"
WHOLE = {"out/first.txt": "inherited", "log.txt": "one two", "run.sh": "true", "other.txt": "from worker 1 again"}
HALF_WRITTEN = {"model.pt.partial": "PK\x03\x04half"}


@pytest.fixture(params=sorted(FIXTURES.glob("*/working_directory")), ids=lambda path: path.parent.name)
def storage(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return shutil.copytree(request.param, tmp_path / "training")


def contents(folder: Path) -> dict[str, str]:
    return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}


def test_released_working_directory_downloads(storage: Path, tmp_path: Path) -> None:
    downloaded = Stored(Location.of_url(str(storage))).download(None, Target(tmp_path / "downloaded"))
    assert contents(downloaded.folder) == WHOLE | HALF_WRITTEN
    assert "after the script failed" in downloaded.state


@pytest.mark.parametrize("uid", [SECOND_UID, NEW_UID], ids=["restart", "resume"])
def test_released_working_directory_is_restored(storage: Path, tmp_path: Path, uid: str) -> None:
    folder = tmp_path / "pod"
    folder.mkdir()
    (folder / "deleted.txt").write_text("submitted")
    pod = replace(launch(Role.WORKER), training_id="d" * 32, results=f"{storage}/results/{uid}", weights=str(tmp_path))
    results = StoredResults(
        pod, WorkingDirectory(folder, ()), resumes=True, is_terminating=lambda: False, on_change=lambda *_: None
    )
    variables = results.begin(pod)
    results.save(PodState.STOPPED)

    assert variables[RUN_ID] == FIRST_UID.replace("-", "")
    assert contents(folder) == WHOLE | {"best": "inherited"}
    assert (folder / "best").readlink() == Path("out/first.txt")
    assert (folder / "out/first.txt").stat().st_mtime == 1_700_000_000
    assert [name for name in WHOLE if os.access(folder / name, os.X_OK)] == ["run.sh"]

    downloaded = Stored(Location.of_url(str(storage)), uid).download(None, Target(tmp_path / "downloaded"))
    assert contents(downloaded.folder) == WHOLE | HALF_WRITTEN
