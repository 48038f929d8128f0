"""Code never branches on a strategy's or topology's name, but on its knobs (paceline_core/knobs.py)."""

import re
import subprocess
from pathlib import Path

import pytest

from paceline_core.modes import MODES
from paceline_core.spec import Topology

ROOT = Path(__file__).parents[1]
CORE = "trainer/paceline_core"
ITS_OWN = re.compile(
    rf"{CORE}/strategies/.*"  # each its file; the table
    rf"|{CORE}/spec\.py|{CORE}/modes\.py"  # the specification
    r"|charts/paceline/templates/crd\.yaml|charts/paceline/dashboards/.*\.json"  # generated from it
)
NAMES = sorted({*MODES, *Topology})
ASKED = re.compile(rf"\b({'|'.join(NAMES)}|Topology\.\w+|{'|'.join(t.name for t in Topology)})\b|\.(a?synchronous)\b")


def test_strategy_names_appear_only_where_they_are_defined() -> None:
    listed = subprocess.run(
        ["git", "ls-files", "trainer", "operator", "charts"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    violations = [
        f"{name}:{number}: {line.strip()}"
        for name in listed.stdout.split()
        if not ITS_OWN.fullmatch(name) and (ROOT / name).is_file()
        for number, line in enumerate((ROOT / name).read_text(errors="replace").splitlines(), start=1)
        if ASKED.search(line)
    ]
    assert not violations, "ask the knobs, or paceline_core.modes:\n" + "\n".join(violations)


@pytest.mark.parametrize("name", NAMES)
def test_search_pattern_matches_every_strategy_name(name: str) -> None:
    assert ASKED.search(f'if strategy == "{name}":')
