"""Every function, flag, manifest field, chart value and metric of a release still exists."""

import re
from pathlib import Path

import pytest

from tests.releases import FIXTURES, RELEASES, SCRIPTS
from tests.releases.interfaces import INTERFACES
from tests.support.runs import Run
from tests.trainer.conftest import run  # noqa: F401 - a fixture

ROOT = Path(__file__).parents[2]
PUBLIC_API = (SCRIPTS / "public_api.py").read_text()


def released(interface: str) -> set[str]:
    files = [FIXTURES / release / "interfaces" / f"{interface}.txt" for release in RELEASES]
    return {line for file in files for line in file.read_text().splitlines()}


@pytest.mark.parametrize("interface", INTERFACES)
def test_nothing_released_is_missing(interface: str) -> None:
    assert released(interface)
    assert sorted(released(interface) - set(INTERFACES[interface](ROOT))) == []


def test_the_script_uses_every_released_function_and_exception() -> None:
    names = {line.split()[0] for line in released("python_api")}
    assert names <= set(re.findall(r"\b(?:paceline|errors)\.\w+", PUBLIC_API))


@pytest.mark.slow
def test_a_script_that_uses_the_whole_public_api_runs(run: Run) -> None:  # noqa: F811
    outcome = run(PUBLIC_API)
    assert outcome.code == 0, outcome.output
    assert outcome.result["reported"]["answer"] == 42
