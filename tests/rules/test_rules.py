"""The Prometheus rules are valid and compute the right values, and each alert has tests and a runbook."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from paceline.diagnosis.telemetry import metrics as trainer
from paceline_operator.observability import metrics as operator
from tests.support.rules_rules import ALERTS, GROUPS, RECORDS, ROOT, RULES, RUNBOOKS, metrics, promtool, recorded
from tests.support.script_edits import edited

URL = "docs/runbooks"
FILES = sorted(Path(__file__).parent.glob("*.yaml"))
TESTS = {file.stem: yaml.safe_load(file.read_text())["tests"] for file in FILES}


def cases(kind: str, *files: str) -> Iterator[dict[str, Any]]:
    for file in files or TESTS:
        for group in TESTS[file]:
            yield from group.get(kind, ())


def rules_in(text: str) -> set[str]:
    return recorded(text) | {name for name in ALERTS if name in text}


def rules_needed_by(file: Path) -> set[str]:
    """Return the rules that a file's tests name, and those that they use, directly or indirectly."""
    pending = {case["alertname"] for case in cases("alert_rule_test", file.stem)}
    for case in cases("promql_expr_test", file.stem):
        pending |= rules_in(case["expr"])
    needed = set()
    while pending:
        name = pending.pop()
        needed.add(name)
        pending |= rules_in(yaml.safe_dump((ALERTS | RECORDS)[name])) - needed
    return needed


def test_rules_pass_promtool_lint() -> None:
    promtool("check", "rules", "--lint=all", "--lint-fatal", RULES)


@pytest.mark.parametrize("file", FILES, ids=lambda f: f.stem)
def test_rules_pass_their_promtool_unit_tests(file: Path, tmp_path: Path) -> None:
    """Only the rules that a file tests are loaded, because promtool evaluates every rule every 30 simulated seconds."""
    needed = rules_needed_by(file)
    groups = [
        group | {"rules": [rule for rule in group["rules"] if rule.get("alert", rule.get("record")) in needed]}
        for group in GROUPS
    ]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump({"groups": groups}))
    (tmp_path / "tests.yaml").write_text(edited(file.read_text(), {f"../../{RULES.relative_to(ROOT)}": "rules.yaml"}))
    promtool("test", "rules", tmp_path / "tests.yaml")


def test_rules_run_every_30_seconds() -> None:
    assert [g["interval"] for g in GROUPS] == ["30s"] * len(GROUPS)


@pytest.mark.parametrize("name", ALERTS)
def test_alert_has_severity_summary_and_runbook(name: str) -> None:
    alert = ALERTS[name]
    assert re.fullmatch(r"Paceline[A-Z]\w+", name)
    assert alert["labels"]["severity"] in ("critical", "warning", "info")
    assert set(alert["annotations"]) == {"summary", "description", "runbook_url"}
    assert all(alert["annotations"].values())
    assert alert["annotations"]["runbook_url"] == f"{URL}/{name}.md"
    assert (RUNBOOKS / f"{name}.md").is_file()


@pytest.mark.parametrize("name", ALERTS)
def test_alert_is_tested_both_firing_and_silent(name: str) -> None:
    own = [c for c in cases("alert_rule_test", name) if c["alertname"] == name]
    assert any(c["exp_alerts"] for c in own)
    assert not all(c["exp_alerts"] for c in own)


def test_healthy_training_fires_no_alert() -> None:
    silent = list(cases("alert_rule_test", "healthy"))
    assert {c["alertname"] for c in silent} == set(ALERTS)
    assert not any(c["exp_alerts"] for c in silent)


@pytest.mark.parametrize("name", RECORDS)
def test_recording_rule_has_a_value_test(name: str) -> None:
    matching = [c for c in cases("promql_expr_test") if re.search(rf"(?<![\w:]){name}(?![\w:])", c["expr"])]
    assert any(c["exp_samples"] for c in matching)


@pytest.mark.parametrize("name", [*ALERTS, *RECORDS])
def test_rules_use_only_exported_metrics(name: str) -> None:
    used = metrics((ALERTS | RECORDS)[name]["expr"])
    assert used <= {m.name for m in (*trainer.DECLARED, *operator.DECLARED)}


def test_rules_use_only_defined_recorded_series() -> None:
    assert recorded(RULES.read_text()) == set(RECORDS)
