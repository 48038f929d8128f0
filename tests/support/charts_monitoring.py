"""Helpers for charts/test_monitoring.py and the tests that build on it."""

import re
from typing import Any

import yaml

from tests.support.charts_chart import CHART, of_kind, render

PAGE = (CHART.parents[1] / "docs/monitoring.md").read_text()
RULES = CHART / "rules/paceline.yaml"


def on(*values: str, **more: Any) -> dict[str, Any]:
    return {"monitoring": {value: {"enabled": True, **more} for value in values}}


def only(values: dict[str, Any], kind: str) -> dict[str, Any]:
    (item,) = of_kind(render(values), kind)
    return item


def snippet(kind: str, name: str) -> dict[str, Any]:
    """Return the YAML block that follows the comment `kind: name` in docs/monitoring.md."""
    (text,) = re.findall(rf"<!-- {kind}: {name} -->\n```yaml\n(.*?)```", PAGE, re.DOTALL)
    document: dict[str, Any] = yaml.safe_load(text)
    return document
