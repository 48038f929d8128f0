"""Defaults of servers and the coordinator: requests, inherited settings and protection from autoscalers."""

from typing import Any

import pytest

from paceline_core.lifecycle.launch import Role
from paceline_operator.objects.node_preferences import DO_NOT_EVICT
from tests.operator.builders import a_spec, a_subject, built_pod

OWN = {"spec": {"containers": [{"name": "server"}]}}
APP = {"labelSelector": {"matchLabels": {"app": "mine"}}, "topologyKey": "kubernetes.io/hostname"}


def server(metadata: Any = None, own: Any = None, **pod: Any) -> dict[str, Any]:
    raw = a_spec()
    raw["workers"]["template"]["metadata"] = metadata or {}
    raw["workers"]["template"]["spec"] |= pod
    if own:
        raw["parameterServer"]["template"] = own
    return built_pod(a_subject(raw), Role.SERVER, 0, 0, 0)


@pytest.mark.parametrize(
    ("key", "inherited"),
    [
        ("azure.workload.identity/use", True),
        ("sidecar.istio.io/inject", True),
        ("istio.io/dataplane-mode", True),
        ("kai.scheduler/queue", True),
        ("scheduling.volcano.sh/queue-name", True),
        ("kueue.x-k8s.io/queue-name", False),
        ("scheduling.x-k8s.io/pod-group", False),
        ("scheduling.k8s.io/group-name", False),
        ("gpu-fraction", False),
        ("k8s.v1.cni.cncf.io/networks", False),
        ("container.apparmor.security.beta.kubernetes.io/trainer", False),
        ("prometheus.io/port", False),
    ],
)
@pytest.mark.parametrize("own", [None, OWN], ids=["generated", "own template"])
def test_servers_inherit_metadata_unless_worker_specific(key: str, inherited: bool, own: Any) -> None:
    metadata = server({"labels": {key: "x"}, "annotations": {key: "x"}}, own)["metadata"]
    assert [metadata[kind].get(key) == "x" for kind in ("labels", "annotations")] == [inherited, inherited]


@pytest.mark.parametrize(
    "pod",
    [
        {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [APP]}}},
        {"affinity": {"podAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": APP}]}}},
        {"topologySpreadConstraints": [{"labelSelector": {"matchExpressions": [{"key": "app"}]}}]},
    ],
)
def test_worker_placement_labels_are_not_inherited(pod: dict[str, Any]) -> None:
    labels = server({"labels": {"app": "mine", "team": "vision"}}, **pod)["metadata"]["labels"]
    assert labels.keys() & {"app", "team"} == {"team"}


@pytest.mark.parametrize(("own", "inherited"), [(None, True), (OWN, False)])
def test_annotations_are_inherited_with_the_service_account(own: Any, inherited: bool) -> None:
    built = server({"annotations": {"vault.hashicorp.com/agent-inject": "true"}}, own, serviceAccountName="mine")
    assert ("vault.hashicorp.com/agent-inject" in built["metadata"]["annotations"]) is inherited


def test_scheduler_and_dns_are_inherited_unless_overridden() -> None:
    pod = {"schedulerName": "volcano", "dnsPolicy": "None", "dnsConfig": {"nameservers": ["192.0.2.1"]}}
    assert pod.items() <= server(None, OWN, **pod)["spec"].items()
    own = {"metadata": {"labels": {"team": "b"}}, "spec": OWN["spec"] | {"schedulerName": "other"}}
    built = server({"labels": {"team": "a"}}, own, **pod)
    assert (built["metadata"]["labels"]["team"], built["spec"]["schedulerName"]) == ("b", "other")


@pytest.mark.parametrize(
    ("container", "pod", "requests"),
    [
        ({}, {}, {"cpu": "100m", "memory": "512Mi"}),
        ({"resources": {"requests": {"cpu": 4}}}, {}, {"cpu": 4, "memory": "512Mi"}),
        ({"resources": {"limits": {"cpu": 4, "memory": "256Mi"}}}, {}, None),
        ({}, {"resources": {"limits": {"memory": "256Mi"}}}, None),
    ],
)
def test_default_requests_fill_only_gaps(container: dict[str, Any], pod: dict[str, Any], requests: Any) -> None:
    built = server(own={"spec": {**pod, "containers": [{"name": "server", **container}]}})
    assert built["spec"]["containers"][0].get("resources", {}).get("requests") == requests


@pytest.mark.parametrize("protect", [True, False])
@pytest.mark.parametrize("role", list(Role))
def test_pods_are_protected_from_autoscalers_by_default(role: Role, protect: bool) -> None:
    strategy = "AllReduce" if role is Role.COORDINATOR else "Synchronous"
    raw = a_spec(strategy=strategy, runPolicy={} if protect else {"protectFromAutoscalers": False})
    annotations = built_pod(a_subject(raw), role, 0, 0, 0)["metadata"]["annotations"]
    assert annotations.items() & DO_NOT_EVICT.items() == (DO_NOT_EVICT.items() if protect else set())


@pytest.mark.parametrize(("policy", "is_protected"), [({}, False), ({"protectFromAutoscalers": True}, True)])
def test_training_with_checkpoints_is_evicted_so_that_it_saves(policy, is_protected):
    raw = a_spec(checkpoint={"everySteps": 5, "to": "s3://a"}, runPolicy=policy)
    annotations = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["metadata"]["annotations"]
    assert (DO_NOT_EVICT.items() <= annotations.items()) is is_protected


def test_template_overrides_autoscaler_protection() -> None:
    own = {"karpenter.sh/do-not-disrupt": "false"}
    assert own.items() <= server({"annotations": own})["metadata"]["annotations"].items()
