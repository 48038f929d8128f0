"""Accelerate, Hugging Face's Trainer and Lightning: as they are in a ring, with two lines of Paceline on parameter servers."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.runs import Run
from tests.trainer.conftest import run

__all__ = ["run"]

HERE = Path(__file__).parent / "frameworks"
PAGE = (Path(__file__).parents[2] / "docs/migrating.md").read_text()
LIBRARIES = {"accelerate_loop": "accelerate", "trainer": "transformers", "lightning_module": "lightning"}
pytestmark = [pytest.mark.slow, pytest.mark.seconds(60)]


@pytest.mark.parametrize("strategy", ["AllReduce", "Synchronous", "Asynchronous", "LocalSteps"])
@pytest.mark.parametrize("name", LIBRARIES)
@pytest.mark.sweep_except("accelerate_loop-Asynchronous", "trainer-Synchronous", "lightning_module-AllReduce")
def test_a_library_trains_without_a_launcher(run: Run, tmp_path: Path, name: str, strategy: str) -> None:
    shutil.copy(HERE / "data.py", tmp_path)
    file = HERE / (f"{name}.py" if strategy == "AllReduce" else f"{name}_servers.py")
    outcome = run(file.read_text(), strategy=strategy)
    assert outcome.code == 0, outcome.output
    results = [float(found) for found in re.findall(r"RESULT ([\d.]+)", outcome.output)]
    assert len(results) == 2
    assert min(results) > 0.95
    assert "worker-1" in outcome.output


@pytest.mark.parametrize("name", LIBRARIES)
def test_the_page_shows_the_lines_that_are_added(name: str) -> None:
    before, after = ((HERE / f"{name}{more}.py").read_text().splitlines() for more in ("", "_servers"))
    added = [line.strip() for line in after if "paceline." in line and line not in before]
    assert added
    assert [line for line in added if line not in PAGE] == []
