"""Helpers for charts/test_chart.py and the tests that build on it."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml
from helm_python import Chart, _native

CHART = Path(__file__).parents[2] / "charts/paceline"
MONITORING = ("PodMonitor", "ServiceMonitor", "PrometheusRule")


def files(
    values: dict[str, Any] | None = None, kinds: Sequence[str] = MONITORING, name: str = "paceline"
) -> dict[str, str]:
    """Return the files that Helm renders for a cluster with these Prometheus Operator kinds."""
    known = [f"monitoring.coreos.com/v1/{kind}" for kind in kinds]
    options = {"name": name, "namespace": "paceline-system", "api_versions": known}
    chart = Chart.load(str(CHART))  # whose own render() does not pass on `api_versions`, which Helm's library knows
    text = _native.call_string("helm_render", chart._raw(), json.dumps(values or {}), json.dumps(options))
    rendered: dict[str, str] = json.loads(text)
    return rendered


def render(values: dict[str, Any] | None = None, kinds: Sequence[str] = MONITORING) -> list[dict[str, Any]]:
    texts = [text for name, text in sorted(files(values, kinds).items()) if name.endswith(".yaml")]
    return [d for text in texts for d in yaml.load_all(text, yaml.CSafeLoader) if d]


def of_kind(objects: list[dict[str, Any]], kind: str) -> list[dict[str, Any]]:
    return [o for o in objects if o["kind"] == kind]


EVERYTHING = {
    "replicas": 2,
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"a": "b"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "metrics": {"from": [{"namespaceSelector": {"matchLabels": {"a": "b"}}}]},
    "serviceAccount": {"annotations": {"a": "b"}},
    "podLabels": {"a": "b"},
    "commonLabels": {"a": "common", "team": "ml"},
    "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy.test"}],
    "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
    "extraVolumeMounts": [{"name": "ca", "mountPath": "/etc/ca"}],
    "podAnnotations": {"a": "b"},
    "monitoring": {
        "podMonitor": {"enabled": True, "labels": {"a": "b"}, "interval": "30s"},
        "serviceMonitor": {"enabled": True, "labels": {"a": "b"}, "interval": "30s"},
        "prometheusRule": {"enabled": True, "labels": {"a": "b"}},
        "dashboards": {"enabled": True, "labels": {"a": "b"}, "annotations": {"a": "b"}},
    },
}
