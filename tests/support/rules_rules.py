"""Helpers for rules/test_rules.py and the tests that build on it."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
RULES = ROOT / "charts/paceline/rules/paceline.yaml"
RUNBOOKS = ROOT / "docs/runbooks"
GROUPS = yaml.safe_load(RULES.read_text())["groups"]
ALERTS = {r["alert"]: r for g in GROUPS for r in g["rules"] if "alert" in r}
RECORDS = {r["record"]: r for g in GROUPS for r in g["rules"] if "record" in r}


def promtool(*arguments: str | Path) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is missing: apt-get install prometheus")
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def metrics(expr: str) -> set[str]:
    """Return the scraped metrics that an expression names, without histogram suffixes."""
    names = set(re.findall(r"(?<![:\w])paceline_\w+(?![\w:(])", expr))
    for first, choice, last in re.findall(r'__name__=~"(\w+)\(([\w|]+)\)(\w+)"', expr):
        names |= {first + each + last for each in choice.split("|")}
    return {re.sub(r"_(bucket|sum|count)$", "", name) for name in names}


def recorded(expr: str) -> set[str]:
    """The recorded series that an expression names."""
    return set(re.findall(r"\w+:paceline_\w+:\w+", expr))
