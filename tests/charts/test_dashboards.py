"""The dashboards are up to date, complete, and query only metrics and labels that exist."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from string import Template
from typing import Any

import pytest
import yaml
from grafana_foundation_sdk.cog import plugins
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models import dashboard as schema

from charts.dashboards import DASHBOARDS, Query, __main__, filled, queries
from charts.dashboards.layout import Dashboard
from paceline.diagnosis.telemetry import metrics as trainer
from paceline_core.reporting.metric_series import Metric, MetricKind
from paceline_operator.observability import metrics as operator
from tests.observability.dcgm import DEFAULT_COUNTERS

ROOT = Path(__file__).parents[2]
RULES = yaml.safe_load((ROOT / "charts/paceline/rules/paceline.yaml").read_text())["groups"]
RECORDED = [rule["record"] for group in RULES for rule in group["rules"] if "record" in rule]
ALERTS = {rule["alert"] for group in RULES for rule in group["rules"] if "alert" in rule}
# Of NVIDIA's DCGM exporter. Prometheus puts `exported_` before a label that it adds itself.
GPU_LABELS = {"UUID", "gpu", "exported_namespace", "exported_pod"}
SCRAPE_LABELS = {"namespace", "pod", "node"}
FIRING_LABELS = {"alertname", "alertstate", "severity", "training", "worker", "namespace"}
NAME = r"\b(?:(?:[a-z_]+:)?(?:paceline_|DCGM_)[\w:]*|ALERTS\w*)"
GRAPHS = ("timeseries", "heatmap")
NOW, LAST_HOUR = "$__rate_interval", "1h"

each_dashboard = pytest.mark.parametrize("dashboard", DASHBOARDS, ids=lambda d: d.name)
each_query = pytest.mark.parametrize("query", list(queries()), ids=lambda q: f"{q.dashboard}: {q.panel}")


def panels(dashboard: Dashboard) -> list[dict[str, Any]]:
    """Every panel as Grafana reads it, those of collapsed rows too."""
    top = dashboard.json()["panels"]
    return [p for panel in top for p in (panel["panels"] if panel["type"] == "row" else [panel])]


def opened(dashboard: Dashboard) -> list[dict[str, Any]]:
    return [p for p in dashboard.json()["panels"] if p["type"] != "row"]


def declared() -> dict[str, tuple[MetricKind, set[str]]]:
    """MetricKind and labels of each series that a declared metric makes."""
    out: dict[str, tuple[MetricKind, set[str]]] = {}
    for owner, owned_metrics in (("worker", trainer.WORKER), ("server", trainer.SERVER)):
        for metric in owned_metrics:
            out |= series(metric, {"training", owner})
    for metric in operator.DECLARED:
        out |= series(metric, set())
    return out


def series(metric: Metric, constant: set[str]) -> dict[str, tuple[MetricKind, set[str]]]:
    labels = {*metric.labels, *constant} | SCRAPE_LABELS
    if metric.kind is not MetricKind.HISTOGRAM:
        return {metric.name: (metric.kind, labels)}
    plain = {f"{metric.name}_{part}": (metric.kind, labels) for part in ("sum", "count")}
    return plain | {f"{metric.name}_bucket": (metric.kind, {*labels, "le"})}


def known() -> dict[str, set[str]]:
    """The labels of all series that there are, those of a recorded one after its name's first part."""
    recorded = {name: {*name.partition(":")[0].split("_"), "namespace"} for name in RECORDED}
    gpus = dict.fromkeys(DEFAULT_COUNTERS, SCRAPE_LABELS | GPU_LABELS)
    return (
        {name: labels for name, (_, labels) in declared().items()}
        | recorded
        | gpus
        | dict.fromkeys(("ALERTS", "ALERTS_FOR_STATE"), FIRING_LABELS)
    )


def differences(wanted: Any, actual: Any, path: str = "") -> Iterator[str]:
    """Yield the paths at which the second value lacks something of the first."""
    if isinstance(wanted, dict) and isinstance(actual, dict):
        for key, value in wanted.items():
            yield from differences(value, actual.get(key, "nothing"), f"{path}.{key}")
    elif isinstance(wanted, list) and isinstance(actual, list) and len(wanted) == len(actual):
        for one, other in zip(wanted, actual, strict=True):
            yield from differences(one, other, path)
    elif wanted != actual:
        yield path


def test_outdated_and_orphaned_files_are_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(__main__, "FOLDER", tmp_path / "dashboards")
    __main__.write()
    assert __main__.stale() == []
    (tmp_path / "dashboards/fleet.json").write_text("{}")
    (tmp_path / "dashboards/old.json").write_text("{}")
    assert [path.name for path in __main__.stale()] == ["fleet.json", "old.json"]


def unknown(given: Any) -> set[str]:
    """The keys that get lost when Grafana's own types read a dashboard."""
    plugins.register_default_plugins()
    return set(differences(given, json.loads(JSONEncoder().encode(schema.Dashboard.from_json(given)))))


@each_dashboard
def test_grafana_schema_knows_every_dashboard_key(dashboard: Dashboard) -> None:
    given = json.loads(json.dumps(dashboard.json()))
    # Not in the schema: a copy of the query that Grafana's editor shows, and what Prometheus' annotations add.
    beside = {".templating.list.definition", *(f".annotations.list.{k}" for k in ("titleFormat", "textFormat", "step"))}
    assert unknown(given) == beside
    given["panels"][1]["options"]["textMoode"] = "name"
    assert unknown(given) == {*beside, ".panels.options.textMoode"}


@each_dashboard
def test_dashboard_has_stable_uid_and_auto_refresh(dashboard: Dashboard) -> None:
    document = dashboard.json()
    assert document["uid"] == f"paceline-{dashboard.name}"
    assert document["tags"] == ["paceline"]
    assert (document["refresh"], document["time"]) == ("30s", {"from": "now-1h", "to": "now"})
    assert document["schemaVersion"] >= 39  # of Grafana 11; newer ones migrate it
    assert document["templating"]["list"][0]["type"] == "datasource"
    assert {p["datasource"]["uid"] for p in panels(dashboard)} == {"${datasource}"}


@each_dashboard
def test_panels_have_title_description_and_unit(dashboard: Dashboard) -> None:
    all_panels = panels(dashboard)
    titles, numbers = [p["title"] for p in all_panels], [p["id"] for p in all_panels]
    assert len(set(titles)) == len(titles)
    assert len(set(numbers)) == len(numbers)
    for panel in all_panels:
        assert panel["description"].endswith("."), panel["title"]
        assert panel["fieldConfig"]["defaults"]["unit"], panel["title"]
        assert panel["fieldConfig"]["defaults"]["noValue"], panel["title"]
        assert panel["targets"], panel["title"]


@each_dashboard
def test_few_panels_are_open_and_none_overlap(dashboard: Dashboard) -> None:
    assert len(opened(dashboard)) <= 20
    rows = [p for p in dashboard.json()["panels"] if p["type"] == "row"]
    for together in ([*rows, *opened(dashboard)], *(row["panels"] for row in rows)):
        cells = [cell for panel in together for cell in covered(**panel["gridPos"])]
        assert len(set(cells)) == len(cells)
        assert all(x < 24 for x, _ in cells)


def covered(x: int, y: int, w: int, h: int) -> Iterator[tuple[int, int]]:
    return ((column, row) for column in range(x, x + w) for row in range(y, y + h))


def windows(panel: dict[str, Any]) -> set[str]:
    """Return the time windows that a panel's queries average over, except those that are constant across a graph."""
    expressions = " ".join(target["expr"] for target in panel["targets"])
    return {
        *re.findall(r"\[([^]]+)\](?! @ end)", expressions),
        *re.findall(r":(?:[a-z]+|p99_)(\d+[mh])\b", expressions),
    }


@each_dashboard
def test_graphs_use_the_rate_interval_or_the_last_hour(dashboard: Dashboard) -> None:
    for panel in (panel for panel in panels(dashboard) if panel["type"] in GRAPHS):
        used = windows(panel)
        assert used in (set(), {NOW}, {LAST_HOUR}), panel["title"]
        assert (used == {LAST_HOUR}) == ("last hour" in panel["description"]), panel["title"]


@each_dashboard
def test_dashboard_links_have_existing_targets(dashboard: Dashboard) -> None:
    text = json.dumps(dashboard.json())
    pages = re.findall(r'"url": "(docs/[\w/.-]+)', text)
    assert pages
    assert [page for page in pages if not (ROOT / page).exists()] == []
    runbooks = {m for m in re.findall(r"runbooks/(\w+)\.md", text) if m != "README"}
    assert runbooks - ALERTS == set()
    assert set(re.findall(r'"/d/([\w-]+)', text)) <= {f"paceline-{d.name}" for d in DASHBOARDS}


@each_query
def test_queries_use_only_existing_metrics_and_labels(query: Query) -> None:
    there, names = known(), re.findall(NAME, query.expr)
    assert names
    assert [name for name in names if name not in there] == []
    for name, matchers in re.findall(rf"({NAME})\{{([^}}]*)\}}", query.expr):
        assert set(re.findall(r"(\w+)(?:=|!=|=~|!~)\"", matchers)) - there[name] == set(), name
    used = re.findall(r"\b(?:by|on|group_left) \(([^)]*)\)", query.expr)
    labels = {label.strip() for group in used for label in group.split(",")} - {""}
    assert labels - set().union(*(there[name] for name in names)) == set()


@each_query
def test_rate_is_never_applied_to_a_gauge(query: Query) -> None:
    counted = {name for name, (kind, _) in declared().items() if kind is not MetricKind.GAUGE}
    rated = set(re.findall(rf"\b(?:rate|increase)\(({NAME})", query.expr))
    assert rated - counted == set()


@each_dashboard
def test_legends_use_only_existing_labels(dashboard: Dashboard) -> None:
    for panel in panels(dashboard):
        for target in panel["targets"]:
            labels = set().union(*(known()[name] for name in re.findall(NAME, target["expr"])))
            assert set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"])) - labels == set(), panel["title"]


@each_query
def test_queries_use_only_defined_variables(query: Query) -> None:
    (dashboard,) = (d for d in DASHBOARDS if d.name == query.dashboard)
    own = {variable.name for variable in dashboard.variables}
    used = {name for name in Template(query.expr).get_identifiers() if not name.startswith("__")}
    assert used <= own
    assert "$" not in filled(query.expr)
    assert 'namespace=~"ml"' in filled(query.expr, namespace="ml") or "$namespace" not in query.expr


@pytest.mark.cluster
def test_promtool_accepts_every_query(tmp_path: Path) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not here: apt-get install prometheus")
    rules = [{"record": f"query:{at}", "expr": filled(query.expr)} for at, query in enumerate(queries())]
    file = tmp_path / "queries.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "queries", "rules": rules}]}))
    run = subprocess.run(["promtool", "check", "rules", file], capture_output=True, text=True)
    assert f"SUCCESS: {len(rules)} rules found" in run.stdout, run.stdout + run.stderr


def test_only_conditional_panels_are_optional() -> None:
    all_queries = list(queries())
    assert {q.panel for q in all_queries if q.optional} >= {"GPU utilisation", "Retries", "Slow worker"}
    assert {q.panel for q in all_queries if q.optional} >= {"Pull latency", "Rows per second", "Load by server"}
    assert not any(q.optional for q in all_queries if q.panel in ("Lag by worker", "Rounds", "Staleness by worker"))


@pytest.mark.cluster
def test_last_event_panel_shows_one_dead_watch(tmp_path: Path) -> None:
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not here: apt-get install prometheus")
    (expr,) = [filled(query.expr) for query in queries() if query.panel == "Last event"]
    name = "paceline_operator_last_watch_event_timestamp_seconds"
    watches = {"trainings": "0+30x60", "pods": "0+30x20 600x40"}
    input_series = [
        {"series": f'{name}{{resource="{resource}"}}', "values": values} for resource, values in watches.items()
    ]
    expectation = {"expr": expr, "eval_time": "30m", "exp_samples": [{"labels": "{}", "value": 1200}]}
    test = {"interval": "30s", "input_series": input_series, "promql_expr_test": [expectation]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"evaluation_interval": "30s", "tests": [test]}))
    run = subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
