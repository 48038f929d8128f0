"""The chart's monitors, rules and dashboards, with and without the Prometheus Operator."""

import base64
import gzip
import json
from pathlib import Path
from typing import Any

import helm_python
import pytest
import yaml

from tests.support.charts_chart import CHART, EVERYTHING, MONITORING, files, of_kind, render
from tests.support.charts_monitoring import RULES, on, only, snippet

DASHBOARDS = sorted((CHART / "dashboards").glob("*.json"))
VALUES = {"PodMonitor": "podMonitor", "ServiceMonitor": "serviceMonitor", "PrometheusRule": "prometheusRule"}


def dashboards(values: dict[str, Any]) -> list[dict[str, Any]]:
    return [o for o in of_kind(render(values), "ConfigMap") if "dashboard" in o["metadata"]["name"]]


def test_defaults_need_no_prometheus_operator_crds() -> None:
    assert {o["kind"] for o in render()} & {*MONITORING, "ConfigMap"} == set()
    assert render(kinds=()) == render()


@pytest.mark.parametrize(("kind", "value"), VALUES.items())
def test_each_monitoring_object_needs_only_its_own_crd(kind: str, value: str) -> None:
    objects = [o for o in render(on(value), kinds=[kind]) if o["apiVersion"] == "monitoring.coreos.com/v1"]
    assert [(o["kind"], o["metadata"]["namespace"]) for o in objects] == [(kind, "paceline-system")]


@pytest.mark.parametrize(("kind", "value"), VALUES.items())
def test_missing_crd_error_says_what_to_do(kind: str, value: str) -> None:
    with pytest.raises(helm_python.HelmError) as refusal:
        render(on(value), kinds=[k for k in MONITORING if k != kind])
    for text in (
        f"monitoring.{value}.enabled",
        f"{kind.lower()}s.monitoring.coreos.com",
        "install the Prometheus Operator",
        "docs/monitoring.md",
        f"--api-versions monitoring.coreos.com/v1/{kind}",
    ):
        assert text in str(refusal.value)


@pytest.mark.parametrize(("kind", "value"), VALUES.items())
def test_custom_labels_are_added_to_the_charts_labels(kind: str, value: str) -> None:
    given = only(on(value, labels={"release": "stack", "team": "ml"}), kind)["metadata"]["labels"]
    assert given == only(on(value), kind)["metadata"]["labels"] | {"release": "stack", "team": "ml"}
    assert given["app.kubernetes.io/instance"] == "paceline"


@pytest.mark.parametrize(
    ("kind", "value", "endpoints"),
    [("PodMonitor", "podMonitor", "podMetricsEndpoints"), ("ServiceMonitor", "serviceMonitor", "endpoints")],
)
def test_scrape_interval_is_omitted_unless_set(kind: str, value: str, endpoints: str) -> None:
    assert [e.get("interval") for e in only(on(value), kind)["spec"][endpoints]] == [None]
    assert [e["interval"] for e in only(on(value, interval="1m30s"), kind)["spec"][endpoints]] == ["1m30s"]


@pytest.mark.parametrize(
    ("scope", "selector"),
    [("Cluster", {"any": True}), ("Namespace", {"matchNames": ["paceline-system"]})],
)
def test_pod_monitor_namespaces_follow_the_rbac_scope(scope: str, selector: dict[str, Any]) -> None:
    monitor = only({**on("podMonitor"), "rbac": {"scope": scope}}, "PodMonitor")
    assert monitor["spec"]["namespaceSelector"] == selector


def test_scrape_limits_render_as_integers() -> None:
    spec = only(on("podMonitor", sampleLimit=3_000_000, labelLimit=0), "PodMonitor")["spec"]
    assert (spec["sampleLimit"], spec["labelLimit"]) == (3_000_000, 0)


def test_service_monitor_selects_the_operator() -> None:
    objects = render(on("serviceMonitor"))
    (monitor,), (service,), (deployment,) = (of_kind(objects, k) for k in ("ServiceMonitor", "Service", "Deployment"))
    (endpoint,), (port,) = monitor["spec"]["endpoints"], service["spec"]["ports"]
    pod = deployment["spec"]["template"]
    assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert service["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    assert endpoint["port"] == port["name"]
    assert port["targetPort"] in [p["name"] for p in pod["spec"]["containers"][0]["ports"]]
    assert endpoint["honorLabels"] is True


def test_prometheus_rules_render_unchanged() -> None:
    text = RULES.read_text()
    assert "{{ $labels." in text, "nothing shows that Helm leaves the alerts' own templates alone"
    assert only(on("prometheusRule"), "PrometheusRule")["spec"] == yaml.safe_load(text)


def test_each_dashboard_renders_unchanged_in_a_config_map() -> None:
    config_maps = dashboards(on("dashboards"))
    assert {name: text for o in config_maps for name, text in o["data"].items()} == {
        f"paceline-{file.name}": file.read_text() for file in DASHBOARDS
    }
    assert len(config_maps) == len(DASHBOARDS) > 0
    assert [o["metadata"]["labels"]["grafana_dashboard"] for o in config_maps] == ["1"] * len(config_maps)


def test_dashboards_get_custom_labels_and_folder() -> None:
    chosen = {"grafana_dashboard": None, "team_dashboard": "yes"}  # null takes a default away
    each = dashboards(on("dashboards", labels=chosen, annotations={"grafana_folder": "Paceline"}))
    assert each
    for config_map in each:
        assert "grafana_dashboard" not in config_map["metadata"]["labels"]
        assert config_map["metadata"]["labels"]["team_dashboard"] == "yes"
        assert config_map["metadata"]["annotations"] == {"grafana_folder": "Paceline"}


@pytest.mark.parametrize("file", DASHBOARDS, ids=lambda f: f.stem)
def test_dashboard_fits_in_the_last_applied_annotation(file: Path) -> None:
    assert file.stat().st_size < 256 * 1024  # an annotation with a copy of the object; a ConfigMap holds 1 MiB


def test_full_release_fits_in_helms_secret() -> None:
    chart = {str(p): p.read_text() for p in CHART.rglob("*") if p.is_file()}
    packed = base64.b64encode(gzip.compress(json.dumps([chart, files(EVERYTHING)]).encode()))
    assert len(packed) < 0.9 * 1024 * 1024


def test_scrape_annotations_can_be_overridden() -> None:
    annotations = lambda values: only(values, "Deployment")["spec"]["template"]["metadata"]["annotations"]  # noqa: E731
    own = {"prometheus.io/scrape": "true", "prometheus.io/port": "8080"}
    assert annotations({}) == own
    given = {"prometheus.io/scrape": "false", "a": "b"}
    assert annotations({"podAnnotations": given}) == own | given


@pytest.mark.parametrize(
    ("values", "warned"),
    [
        ({}, False),
        (on("prometheusRule", "dashboards"), False),
        (on("podMonitor"), True),
        (on("serviceMonitor"), True),
        ({**on("podMonitor"), "metrics": {"from": [{"namespaceSelector": {}}]}}, False),
    ],
)
def test_notes_warn_if_network_policy_blocks_scraping(values: dict[str, Any], warned: bool) -> None:
    assert ("metrics.from is empty" in files(values)["paceline/templates/NOTES.txt"]) is warned


def test_documented_monitoring_values_render() -> None:
    objects = render(snippet("values", "prometheus-operator") | snippet("values", "metrics.from"))
    assert {o["kind"] for o in objects} > {*MONITORING, "ConfigMap"}
    (deployment,) = of_kind(objects, "Deployment")
    assert "kubernetes.io/metadata.name" in json.dumps(deployment)
