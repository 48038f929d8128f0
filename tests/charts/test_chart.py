"""The chart, rendered by Helm: it is valid on old and new Kubernetes, matches its snapshot and rejects bad values."""

import re
from pathlib import Path
from typing import Any

import helm_python
import kubernetes_validate
import pytest
import yaml
from helm_python import Chart

from paceline_operator import helm_test
from paceline_operator.definition import crd
from tests.support.charts_chart import CHART, EVERYTHING, files, of_kind, render

SNAPSHOT = Path(__file__).with_name("defaults.yaml")
OLDEST, NEWEST = "1.30", "1.36"
BUILT_IN = re.compile(r"^(v1|apps/v1|policy/v1|(rbac\.authorization|networking|admissionregistration)\.k8s\.io/v1)$")


@pytest.mark.parametrize("version", [OLDEST, NEWEST])
@pytest.mark.parametrize("values", [{}, EVERYTHING, {"rbac": {"scope": "Namespace"}}], ids=["default", "all", "scoped"])
def test_every_rendered_object_is_valid(version: str, values: dict[str, Any]) -> None:
    built_in = [item for item in render(values) if BUILT_IN.match(item["apiVersion"])]
    assert {"Deployment", "ServiceAccount"} <= {item["kind"] for item in built_in}
    for item in built_in:
        kubernetes_validate.validate(item, version, strict=True)


@pytest.mark.parametrize("scrapers", [[], [{"podSelector": {"matchLabels": {"app": "prometheus"}}}]])
def test_operators_policy_admits_probes_and_scrapes_in_istios_ambient_mode(scrapers: list[Any]) -> None:
    (policy,) = (item for item in render({"metrics": {"from": scrapers}}) if item["kind"] == "NetworkPolicy")
    probes, *scrapes = policy["spec"]["ingress"]
    assert probes == {"from": [{"ipBlock": {"cidr": "169.254.7.127/32"}}]}
    admitted = [(rule["from"], [each["port"] for each in rule["ports"]]) for rule in scrapes]
    assert admitted == ([(scrapers, ["metrics", 15008])] if scrapers else [])


def test_default_render_matches_the_snapshot() -> None:
    shown = [o for o in render() if o["kind"] != "CustomResourceDefinition"]
    assert shown == list(yaml.safe_load_all(SNAPSHOT.read_text())), "python -m tests.charts.test_chart rewrites it"


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["default", "all"])
def test_helm_lint_finds_no_errors(values: dict[str, Any]) -> None:
    result = helm_python.lint(str(CHART), values, strict=True, namespace="paceline-system")
    assert result["errors"] == []


def test_crd_follows_the_keep_and_enabled_values() -> None:
    (kept,) = of_kind(render(), "CustomResourceDefinition")
    assert kept["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
    assert {k: v for k, v in kept.items() if k != "metadata"} == {k: v for k, v in crd.crd().items() if k != "metadata"}
    (free,) = of_kind(render({"crds": {"keep": False}}), "CustomResourceDefinition")
    assert "annotations" not in free["metadata"]
    for keep in (True, False):  # Owners need their roles to delete the trainings that are kept.
        roles = [role for role in of_kind(render({"crds": {"keep": keep}}), "ClusterRole") if "aggregate" in str(role)]
        assert ["helm.sh/resource-policy" in role["metadata"].get("annotations", {}) for role in roles] == [keep] * 2
    assert of_kind(render({"crds": {"enabled": False}}), "CustomResourceDefinition") == []


def test_chart_accepts_the_switch_of_a_dependency() -> None:
    assert render({"enabled": True}) == render()


def test_namespace_scope_grants_nothing_cluster_wide() -> None:
    objects = render({"rbac": {"scope": "Namespace"}})
    assert of_kind(objects, "ClusterRole") == []
    assert of_kind(objects, "ClusterRoleBinding") == []
    (deployment,) = of_kind(objects, "Deployment")
    environment = {e["name"]: e.get("value") for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert environment["PACELINE_OPERATOR_WATCH"] == "paceline-system"


def test_disruption_budget_needs_two_replicas() -> None:
    assert of_kind(render(), "PodDisruptionBudget") == []
    assert len(of_kind(render({"replicas": 2}), "PodDisruptionBudget")) == 1


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replica": 2}, "replica"),
        ({"rbac": {"scope": "World"}}, "scope"),
        ({"replicas": "two"}, "replicas"),
        ({"image": {"pullPolicy": "Sometimes"}}, "pullPolicy"),
        ({"image": {"registry": ""}}, "registry"),
        ({"image": {"registry": "https://registry.example.com"}}, "registry"),
        ({"monitoring": {"docsUrl": "git.example.com/docs"}}, "docsUrl"),
        ({"record": {"to": "bucket/logs"}}, "to"),
        ({"image": {"digest": "0123"}}, "digest"),
        ({"operator": {"logFormat": "xml"}}, "logFormat"),
        ({"extraEnv": [{"value": "1"}]}, "extraEnv"),
        ({"operator": {"pollSeconds": 0}}, "pollSeconds"),
        ({"nodeHealth": {"enable": False}}, "enable"),
        ({"nodeHealth": {"taints": "example.com/broken"}}, "taints"),
        ({"podAnnotations": {"prometheus.io/scrape": False}}, "podAnnotations"),
        ({"monitoring": {"podMonitors": {"enabled": True}}}, "podMonitors"),
        ({"monitoring": {"podMonitor": {"interval": "30"}}}, "interval"),
        ({"monitoring": {"podMonitor": {"sampleLimit": -1}}}, "sampleLimit"),
        ({"monitoring": {"serviceMonitor": {"enabled": "yes"}}}, "enabled"),
        ({"monitoring": {"prometheusRule": {"interval": "30s"}}}, "interval"),
        ({"monitoring": {"dashboards": {"labels": {"grafana_dashboard": 1}}}}, "grafana_dashboard"),
    ],
)
def test_invalid_value_is_rejected_by_name(values: dict[str, Any], message: str) -> None:
    with pytest.raises(helm_python.HelmError, match=message):
        Chart.load(str(CHART)).validate_schema(values)


def test_helm_test_uses_custom_image_and_pull_secrets() -> None:
    values = {"trainer": {"image": "r/trainer:2"}, "imagePullSecrets": [{"name": "registry"}, {"name": "other"}]}
    (pod,) = of_kind(render(values), "Pod")
    assert pod["spec"]["imagePullSecrets"] == values["imagePullSecrets"]
    given = helm_test.arguments(pod["spec"]["containers"][0]["args"])
    assert (given.namespace, given.name, given.image) == ("paceline-system", "paceline-test", "r/trainer:2")
    assert given.image_pull_secret == ["registry", "other"]
    (plain,) = of_kind(render(), "Pod")
    assert helm_test.arguments(plain["spec"]["containers"][0]["args"]).image_pull_secret == []


def test_long_release_name_gives_a_valid_training_name() -> None:
    text = files(name="team-alpha-machine-learning-production")["paceline/templates/tests/training.yaml"]
    (pod,) = of_kind(list(yaml.safe_load_all(text)), "Pod")
    assert len(helm_test.arguments(pod["spec"]["containers"][0]["args"]).name) <= 48, "the longest that there may be"


def test_second_release_can_omit_cluster_scoped_objects() -> None:
    values = {"rbac": {"scope": "Namespace"}, "crds": {"enabled": False, "admissionPolicy": False}}
    namespaced = {o["metadata"].get("namespace") for o in render(values)}
    assert namespaced == {"paceline-system"}
    page = " ".join((CHART.parents[1] / "docs/kubernetes.md").read_text().split())
    assert "--set rbac.scope=Namespace --set crds.enabled=false --set crds.admissionPolicy=false" in page


def test_values_file_stays_under_150_lines() -> None:
    assert len((CHART / "values.yaml").read_text().splitlines()) < 150


if __name__ == "__main__":
    SNAPSHOT.write_text(yaml.safe_dump_all([o for o in render() if o["kind"] != "CustomResourceDefinition"]))
