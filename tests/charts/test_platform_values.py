"""The roles and values that a platform team expects of a chart."""

import json
from typing import Any

import pytest

from paceline_operator import settings
from tests.support.charts_chart import EVERYTHING, of_kind, render

DIGEST = "sha256:" + "0" * 64
NODE_HEALTH = "PACELINE_OPERATOR_NODE_HEALTH"


def pods(values: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the pod specs of the operator and of `helm test`."""
    objects = render(values)
    return [of_kind(objects, "Deployment")[0]["spec"]["template"]["spec"], of_kind(objects, "Pod")[0]["spec"]]


def rights(role: str, values: dict[str, Any]) -> set[tuple[str, str]]:
    label = f"rbac.authorization.k8s.io/aggregate-to-{role}"
    roles = [item for item in of_kind(render(values), "ClusterRole") if label in item["metadata"]["labels"]]
    rules = [rule for item in roles for rule in item["rules"]]
    return {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}


def node_verbs(values: dict[str, Any]) -> list[str]:
    """Return every verb that any role allows on Nodes or their subresources."""
    objects = render(values)
    rules = [rule for role in of_kind(objects, "ClusterRole") + of_kind(objects, "Role") for rule in role["rules"]]
    on_nodes = [rule for rule in rules if any(name.partition("/")[0] in ("nodes", "*") for name in rule["resources"])]
    return [verb for rule in on_nodes for verb in rule["verbs"]]


def operator_environment(values: dict[str, Any]) -> dict[str, str]:
    pod, _ = pods(values)
    return {variable["name"]: variable.get("value", "") for variable in pod["containers"][0]["env"]}


def test_operator_may_only_list_and_watch_nodes() -> None:
    assert node_verbs({}) == ["list", "watch"]


def test_node_marks_reach_the_operator() -> None:
    marks = {"badIfTrue": ["GpuBroken"], "badIfFalse": [], "taints": ["example.com/broken"]}
    assert json.loads(operator_environment({"nodeHealth": marks})[NODE_HEALTH]) == marks


@pytest.mark.parametrize(
    "values",
    [
        {"nodeHealth": {"enabled": False}},
        {"rbac": {"scope": "Namespace"}},
        {"nodeHealth": None},  # Helm drops the key, which is also absent after `helm upgrade --reuse-values`.
    ],
    ids=["disabled", "scoped", "absent"],
)
def test_without_node_health_the_operator_has_no_right_and_no_variable(values: dict[str, Any]) -> None:
    assert node_verbs(values) == []
    assert NODE_HEALTH not in operator_environment(values)


def test_view_role_reads_and_edit_role_writes_except_status() -> None:
    view, edit, admin = (rights(role, {}) for role in ("view", "edit", "admin"))
    assert {verb for _, verb in view} == {"get", "list", "watch"}
    assert view < edit == admin
    assert {("distributedtrainings", "create"), ("distributedtrainings/scale", "patch")} <= edit
    assert {resource for resource, _ in edit - view} == {"distributedtrainings", "distributedtrainings/scale"}


@pytest.mark.parametrize(
    ("rbac", "created"),
    [
        ({"aggregateRoles": False}, False),
        ({"create": False}, False),
        ({"scope": "Namespace", "aggregateRoles": True}, True),
    ],
)
def test_aggregated_roles_follow_the_rbac_values(rbac: dict[str, Any], created: bool) -> None:
    assert bool(rights("view", {"rbac": rbac})) is created


@pytest.mark.parametrize("context", [{"runAsUser": None, "runAsGroup": None}, None])
def test_run_as_user_can_be_unset_for_openshift(context: Any) -> None:
    for pod in pods({"podSecurityContext": context, "securityContext": None}):
        assert pod["securityContext"] == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        assert pod["containers"][0]["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_digest_pins_the_operator_image() -> None:
    images = {pod["containers"][0]["image"] for pod in pods({"image": {"registry": "r.test/ml", "digest": DIGEST}})}
    assert images == {f"r.test/ml/operator:0.7.0@{DIGEST}"}


def test_extras_and_the_log_format_reach_the_operator() -> None:
    pod, _ = pods(EVERYTHING | {"operator": {"logFormat": "json"}, "securityContext": {"runAsUser": 7}})
    (container,) = pod["containers"]
    assert (pod["volumes"], container["volumeMounts"]) == (EVERYTHING["extraVolumes"], EVERYTHING["extraVolumeMounts"])
    assert container["env"][-1:] == EVERYTHING["extraEnv"]
    assert container["securityContext"]["runAsUser"] == 7
    assert settings.read({v["name"]: v["value"] for v in container["env"] if "value" in v}).log_format == "json"


def test_common_labels_skip_selectors_and_override_nothing() -> None:
    objects = render(EVERYTHING | {"commonLabels": {"a": "common", "team": "ml", "app.kubernetes.io/name": "other"}})
    labels = [item["metadata"]["labels"] for item in objects if item["kind"] != "CustomResourceDefinition"]
    assert {each["team"] for each in labels} == {"ml"}
    assert "other" not in {each["app.kubernetes.io/name"] for each in labels}
    (deployment,) = of_kind(objects, "Deployment")
    assert "team" not in deployment["spec"]["selector"]["matchLabels"]
    assert deployment["spec"]["template"]["metadata"]["labels"].items() >= {("a", "b"), ("team", "ml")}
