"""Frameworks without their integrations: unmodified in a ring, and with paceline.distribute() on parameter servers."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.trainer.conftest import run

__all__ = ["run"]

HERE = Path(__file__).parent / "frameworks"
LIBRARIES = {"accelerate_loop": "accelerate", "trainer": "transformers", "lightning_module": "lightning"}
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous", "Asynchronous", "LocalSteps"])
@pytest.mark.parametrize("name", LIBRARIES)
def test_framework_trains_without_its_own_launcher(run: Run, tmp_path: Path, name: str, strategy: str) -> None:
    shutil.copy(HERE / "data.py", tmp_path)
    file = HERE / (f"{name}.py" if strategy == "AllReduce" else f"{name}_servers.py")
    saved = {} if strategy == "AllReduce" else {"checkpoint": {"everySteps": 100}}
    outcome = run(file.read_text(), strategy=strategy, **saved)
    assert outcome.code == 0, outcome.output
    results = [float(text) for text in re.findall(r"RESULT ([\d.]+)", outcome.output)]
    assert len(results) == 2
    assert min(results) > 0.95
    assert "worker-1" in outcome.output


@pytest.mark.parametrize(
    ("name", "old", "new", "advice"),
    [
        ("trainer", "", "", "paceline.integrations.transformers import Trainer"),
        ("lightning_module", "Trainer(", "Trainer(max_steps=500, ", "PacelineStrategy"),
        ("accelerate_loop", "optim.SGD", "optim.AdamW", "paceline.integrations.accelerate.Accelerator"),
    ],
)
def test_resume_error_names_the_integration_to_use(run, tmp_path, name, old, new, advice):
    shutil.copy(HERE / "data.py", tmp_path)
    script = edited((HERE / f"{name}_servers.py").read_text(), {old: new})
    first = run(script, checkpoint={"everySteps": 50})
    assert first.code == 0, first.output
    assert ("average_tokens_across_devices has no effect" in first.output) == (name == "trainer")
    resumed = run(script, "--resume", str(first.folder), checkpoint={"everySteps": 50})
    assert resumed.code == 1
    assert re.search(f"UsageError: .*{advice}", resumed.output), resumed.output


def test_trainer_recipe_is_rejected_with_all_reduce(run, tmp_path):
    shutil.copy(HERE / "data.py", tmp_path)
    outcome = run((HERE / "trainer_servers.py").read_text(), strategy="AllReduce")
    assert outcome.code == 1
    assert "the Trainer is already distributed" in outcome.output
