"""CONTRIBUTING's recipe for a new update strategy is followed to the letter, in a copy of the repository."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.runs import manifest
from tests.support.script_edits import edited
from tests.support.trainer.runs import script

ROOT = Path(__file__).parents[1]
RECIPE = (ROOT / "CONTRIBUTING.md").read_text().partition("## A new update strategy")[2]
STRATEGIES = Path("trainer/paceline_core/strategies")
COPIED = ("trainer", "operator", "charts", "contributing", "docs", "manifests", "tests", "pyproject.toml")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Copy:
    """A copy of the repository in which commands can run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in COPIED:
            source = ROOT / name
            if source.is_dir():
                shutil.copytree(source, folder / name, ignore=shutil.ignore_patterns("*-pytest-*.pyc", "cluster"))
            else:
                shutil.copy(source, folder / name)

    def run(self, *command: str) -> str:
        path = os.pathsep.join(str(self.folder / part) for part in ("trainer", "operator", "."))
        done = subprocess.run(
            [sys.executable, *command],
            cwd=self.folder,
            env=os.environ | {"PYTHONPATH": path},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def changed(self) -> set[str]:
        """Return the files that differ from the repository's."""
        files = [p.relative_to(self.folder) for p in self.folder.rglob("*") if p.is_file()]
        kept = [
            f for f in files if "__pycache__" not in f.parts and not f.parts[0].startswith(".") and f.parts[0] != "run"
        ]
        return {
            str(f)
            for f in kept
            if not (ROOT / f).is_file() or (ROOT / f).read_bytes() != (self.folder / f).read_bytes()
        }


@pytest.fixture
def copy(tmp_path: Path) -> Copy:
    """Return a copy in which the recipe's first two steps have added the strategy."""
    repository = Copy(tmp_path / "copy")
    code = re.findall(r"```python\n(.*?)```", RECIPE, flags=re.DOTALL)
    assert len(code) == 1
    (repository.folder / STRATEGIES / "share.py").write_text(code[0])
    table = repository.folder / STRATEGIES / "__init__.py"
    text = edited(table.read_text(), {"    )\n}": "        SHARE,\n    )\n}"})
    text = edited(text, {"\nSTRATEGIES:": "\nfrom paceline_core.strategies.share import SHARE\n\nSTRATEGIES:"})
    table.write_text(text)
    return repository


def test_recipe_names_every_file_that_changes(copy: Copy) -> None:
    makefile = (ROOT / "Makefile").read_text()
    for target in ("docs", "crd"):
        lines = re.search(rf"^{target}:.*\n((?:\t.*\n)+)", makefile, flags=re.MULTILINE)
        assert lines is not None
        for command in re.findall(r"@\$\(BIN\)/python (.*)", lines.group(1)):
            copy.run(*command.split())
    changed = copy.changed()
    assert changed > {str(STRATEGIES / "share.py"), str(STRATEGIES / "__init__.py"), "manifests/crd.yaml"}
    unnamed = {
        f for f in changed if f not in RECIPE and not any(f"`{d}/`" in RECIPE for d in map(str, Path(f).parents))
    }
    assert not unnamed
    assert "`spec.parameterServer.share.percent`" in (copy.folder / "docs/reference.md").read_text()
    assert "set strategy: Share" in (copy.folder / "manifests/crd.yaml").read_text()
    assert "or Share" in (copy.folder / "charts/paceline/dashboards/training.json").read_text()


def test_recipe_strategy_passes_the_contract_tests(copy: Copy) -> None:
    output = copy.run(
        "-m", "pytest", "tests/core/updates/test_strategy.py", "tests/core/updates/test_replay.py", "-k", "Share"
    )
    assert "2 passed" in output, output


def test_recipe_strategy_trains_and_names_the_slow_worker(copy: Copy) -> None:
    (copy.folder / "train.py").write_text(script(80, 0.06))
    document = manifest([sys.executable, "train.py"], strategy="Share", workers=4)
    document["spec"]["parameterServer"]["share"] = {"percent": 70}
    (copy.folder / "training.yaml").write_text(yaml.safe_dump(document))
    output = copy.run("-m", "paceline.cli", "run", "training.yaml", "--run-dir", "run", "--slow", "worker-1=10x")
    rows = [line for line in output.splitlines() if "worker-" in line and "80/80" in line]
    assert [("slow" in row) for row in sorted(rows)] == [False, True, False, False], output
