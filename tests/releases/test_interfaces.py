"""Every function, flag, manifest field, chart value and metric of a release still exists."""

import re
from pathlib import Path

import pytest

import paceline
from tests.releases import FIXTURES, RELEASES, SCRIPTS, version_of
from tests.releases.interfaces import INTERFACES
from tests.support.runs import Run
from tests.trainer.conftest import run  # noqa: F401 - a fixture

ROOT = Path(__file__).parents[2]
PUBLIC_API = "".join(file.read_text() for file in sorted(SCRIPTS.glob("public_api*.py")))


def released(interface: str) -> set[str]:
    files = FIXTURES.glob(f"*/interfaces/{interface}.txt")
    return {line for file in files for line in file.read_text().splitlines()}


@pytest.mark.parametrize("interface", INTERFACES)
def test_no_released_interface_is_missing(interface: str) -> None:
    assert released(interface)
    assert sorted(released(interface) - set(INTERFACES[interface](ROOT))) == []


@pytest.mark.parametrize("release", RELEASES)
def test_version_differs_from_every_release(release: str) -> None:
    assert paceline.__version__ != version_of(release), "raise the version, or `helm upgrade` keeps the old operator"


def test_api_script_uses_every_released_name() -> None:
    names = {line.split()[0] for line in released("python_api")}
    assert names <= set(re.findall(r"\b(?:paceline|errors)\.\w+", PUBLIC_API))


@pytest.mark.slow
def test_script_using_the_whole_public_api_runs(run: Run) -> None:  # noqa: F811
    outcome = run(PUBLIC_API)
    assert outcome.code == 0, outcome.output
    assert outcome.result["reported"]["answer"] == 42
