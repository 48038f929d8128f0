"""Every function, flag, manifest field, chart value and metric of the last release still exists."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

import paceline
from paceline import cli
from tests.releases import FIXTURES, RELEASES, SCRIPTS, version_of
from tests.releases.interfaces import INTERFACES
from tests.support.runs import Run
from tests.trainer.conftest import run  # noqa: F401 - a fixture

ROOT = Path(__file__).parents[2]
PUBLIC_API = (SCRIPTS / "public_api.py").read_text()
LAST = FIXTURES / RELEASES[-1]
EXAMPLES = sorted(
    file for file in (LAST / "examples").rglob("*.yaml") if "kind: DistributedTraining" in file.read_text()
)
# The manual names the first ones. The last release's operator and client start the others in pods.
MODULES = (
    *(f"integrations.{name}" for name in ("accelerate", "lightning", "transformers")),
    *(
        f"examples.{name}"
        for name in ("digits", "fine_tuning", "fsdp", "language", "lora", "sharded_gpt2", "word_vectors")
    ),
    *("cli.__main__", "doctor.worker", "entrypoint", "server", "launcher.submitted_code", "launcher.volume_files"),
)


def released(interface: str) -> set[str]:
    return set((LAST / f"interfaces/{interface}.txt").read_text().splitlines())


@pytest.mark.parametrize("name", MODULES)
def test_module_keeps_its_name(name: str) -> None:
    assert find_spec(f"paceline.{name}") is not None


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.stem)
def test_released_example_is_valid(file: Path) -> None:
    assert cli.main(["validate", str(file)]) == 0


@pytest.mark.parametrize("interface", INTERFACES)
def test_no_released_interface_is_missing(interface: str) -> None:
    assert released(interface)
    assert sorted(released(interface) - set(INTERFACES[interface](ROOT))) == []


@pytest.mark.parametrize("release", RELEASES)
def test_version_differs_from_every_release(release: str) -> None:
    assert paceline.__version__ != version_of(release), "raise the version, or `helm upgrade` keeps the old operator"


def test_api_script_uses_every_released_name() -> None:
    names = {line.split()[0] for line in released("python_api")}
    assert names <= set(re.findall(r"\bpaceline\.\w+", PUBLIC_API))


@pytest.mark.slow
def test_script_using_the_whole_public_api_runs(run: Run) -> None:  # noqa: F811
    outcome = run(PUBLIC_API)
    assert outcome.code == 0, outcome.output
    assert outcome.result["reported"]["answer"] == 42
