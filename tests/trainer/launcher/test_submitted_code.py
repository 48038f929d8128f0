"""The init container of a submitted training."""

import os
import subprocess
from pathlib import Path

import pytest

from paceline.client.code_files import CodeFiles
from paceline.launcher import submitted_code
from tests.support.wheels import write_requirements


def packed(tmp_path: Path) -> list[str]:
    archive = tmp_path / "code.tar.gz"
    return [str(archive), CodeFiles.of(tmp_path / "project").pack(archive, 10_000, "")]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "project").mkdir()
    (tmp_path / "project/train.py").write_text("import tiny, pydantic; print(tiny.ANSWER)")
    return tmp_path / "project"


def test_code_unpacks_repeatedly_and_checks_its_hash(
    project: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (project / "data").symlink_to("/mnt/data")
    (project / "train.py").chmod(0o700)
    arguments = packed(tmp_path)
    for _ in range(2):
        assert submitted_code.main(arguments, tmp_path / "pod") == 0
    assert os.access(tmp_path / "pod/code/train.py", os.X_OK)
    assert (tmp_path / "pod/code/data").readlink() == Path("/mnt/data")
    assert submitted_code.activated({"PATH": "/bin"}, tmp_path / "pod") == {"PATH": "/bin"}
    assert submitted_code.main([arguments[0], "0" * 64], tmp_path / "pod") == 1
    assert "has changed since the training was submitted" in capsys.readouterr().err


@pytest.mark.slow
def test_requirements_are_added_to_the_images_packages(project: Path, tmp_path: Path) -> None:
    write_requirements(project, "pydantic")
    assert submitted_code.main(packed(tmp_path), tmp_path / "pod") == 0
    variables = submitted_code.activated(os.environ, tmp_path / "pod")
    assert subprocess.check_output(["env", "python", "train.py"], cwd=tmp_path / "pod/code", env=variables) == b"42\n"
