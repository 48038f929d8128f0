"""The modules that the manual has named, or that a released manifest, client or operator starts, keep their names."""

import subprocess
import sys
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest

from paceline.client import code_delivery, storage
from tests.releases import FIXTURES

DOCUMENTED = (
    "paceline.client:Client",
    "paceline.optim:RowWiseAdagrad",
    "paceline_core.errors:PacelineError",
    "paceline_core.knobs:Knobs",
    "paceline_core.resource:Strict",
    "paceline_core.spec:DistributedTraining",
    "paceline_core.status:Status",
    "paceline_core.strategies.declaration:Strategy",
)
EXAMPLES = ("digits", "fine_tuning", "fsdp", "language", "lora", "sharded_gpt2", "word_vectors")
MODULES = (
    *(f"paceline.integrations.{name}" for name in ("accelerate", "lightning", "transformers")),
    *(f"paceline.examples.{name}" for name in EXAMPLES),
    "paceline.cli.__main__",
    "paceline.doctor.worker",
    "paceline.entrypoint",
    "paceline.launcher.submitted_code",
    "paceline.launcher.volume_files",
    "paceline.server",
    "paceline_operator.__main__",
    "paceline_operator.helm_test",
)


@pytest.mark.parametrize("name", DOCUMENTED)
def test_documented_import_works(name):
    assert resolve_name(name).__name__ == name.partition(":")[2]


@pytest.mark.parametrize("name", MODULES)
def test_module_keeps_its_name(name):
    assert find_spec(name) is not None


def test_client_starts_programs_by_the_names_that_older_images_have():
    assert code_delivery.PROGRAM[-1] == "paceline.launcher.submitted_code"
    assert storage.PROGRAM[-1] == "paceline.launcher.volume_files"


def test_storage_program_runs_under_its_released_name():
    folder = FIXTURES / "7b1c5131/working_directory"
    command = [sys.executable, "-P", "-m", "paceline.launcher.volume_files", "list-results", str(folder), ""]
    assert "22222222-2222-2222-2222-222222222222" in subprocess.check_output(command, text=True)
