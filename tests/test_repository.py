"""The documentation's manifests, links and generated pages are valid and up to date."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from paceline import manifest
from paceline_core.validation import problems

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]


@pytest.mark.parametrize("page", PAGES, ids=lambda p: p.name)
def test_manifests_in_the_documentation_are_valid(page: Path) -> None:
    for text in re.findall(r"```yaml\n(.*?)```", page.read_text(), re.DOTALL):
        document = yaml.safe_load(text)
        if "kind" in document:  # a configuration of something else has tests of its own
            assert problems(document) == []


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CONTRIBUTING.md"], ids=lambda p: p.name)
def test_documentation_links_have_existing_targets(page: Path) -> None:
    for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text()):
        assert (page.parent / target).exists(), target


@pytest.mark.parametrize("file", sorted((ROOT / "manifests/examples").glob("*.yaml")), ids=lambda p: p.name)
def test_example_manifests_are_valid(file: Path) -> None:
    manifest.read(file)


@pytest.mark.parametrize(
    "script", ["generate_api.py", "generate_cli.py", "generate_reference.py", "generate_metrics.py"]
)
def test_generated_pages_are_current(script: str) -> None:
    subprocess.run([sys.executable, ROOT / "docs" / script, "--check"], check=True)
