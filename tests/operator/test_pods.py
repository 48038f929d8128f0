"""A training's pods: their environment, security context and network policy."""

import json
import subprocess
import sys
from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest

from paceline_core.lifecycle.launch import RUN_ID, ProcessSettings, Role, local_environments
from paceline_core.manifest import results_policy
from paceline_core.modes import MODES
from paceline_operator.objects import owned, pods
from tests.operator.builders import UID, a_spec, a_subject, built_pod
from tests.support.operator_pods import environment

OPERATOR = "paceline-system"


@pytest.mark.parametrize("strategy", MODES)
def test_pod_environment_satisfies_the_launch_contract(strategy: str) -> None:
    subject = a_subject(a_spec(strategy=strategy))
    pod = built_pod(subject, Role.WORKER, 1, attempt=2, incarnation=7)
    launch = ProcessSettings.from_environment(environment(pod))
    assert launch is not None
    assert (launch.role, launch.ordinal, launch.incarnation) == (Role.WORKER, 1, 7)
    server = "coordinator" if strategy == "AllReduce" else "ps"
    assert launch.servers == (f"digits-{server}-0.digits.team.svc:7070",)
    assert launch.replaced == subject.spec.replaces_alone
    assert launch.training_id == pods.training_id(UID, 2) != pods.training_id(UID, 1)
    assert pod["spec"]["containers"][0]["command"][:4] == ["python", "-P", "-m", "paceline.entrypoint"]


@pytest.mark.parametrize(("role", "name"), [(Role.WORKER, "trainer"), (Role.SERVER, "server")])
def test_pod_listens_dual_stack_and_gets_its_node_name(role: Role, name: str) -> None:
    pod = built_pod(a_subject(), role, 0, 0, 0)
    launch = ProcessSettings.from_environment(environment(pod, name))
    assert launch is not None
    assert (launch.listen, launch.metrics) == ("[::]:7070", "[::]:9090")
    named = {e["name"]: e for e in pod["spec"]["containers"][0]["env"]}
    assert named["PACELINE_NODE"] == {
        "name": "PACELINE_NODE",
        "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}},
    }


@pytest.mark.parametrize(("configured", "grace", "waits"), [(None, 30.0, 27.0), (120, 120.0, 117.0), (5, 5.0, 4.0)])
@pytest.mark.parametrize(("role", "name"), [(Role.WORKER, "trainer"), (Role.SERVER, "server")])
def test_pod_gets_its_termination_grace_period(
    role: Role, name: str, configured: int | None, grace: float, waits: float
) -> None:
    raw = a_spec()
    raw["workers"]["template"]["spec"] |= {} if configured is None else {"terminationGracePeriodSeconds": configured}
    launch = ProcessSettings.from_environment(environment(built_pod(a_subject(raw), role, 0, 0, 0), name))
    assert launch is not None
    assert (launch.grace, launch.end_limit) == (grace, waits)


def test_builders_do_not_mutate_their_input() -> None:
    raw = a_spec()
    before = deepcopy(raw)
    built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)
    built_pod(a_subject(raw), Role.SERVER, 0, 0, 0)
    assert raw == before


@pytest.mark.parametrize("role", [Role.WORKER, Role.SERVER])
def test_pods_pass_pod_security_restricted(role: Role) -> None:
    spec = built_pod(a_subject(), role, 0, 0, 0)["spec"]
    assert spec["securityContext"] == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    for container in spec["containers"]:
        security = container["securityContext"]
        assert (security["allowPrivilegeEscalation"], security["capabilities"]) == (False, {"drop": ["ALL"]})
    assert spec["automountServiceAccountToken"] is False


@pytest.mark.parametrize("role", [Role.WORKER, Role.SERVER])
def test_run_as_user_0_omits_run_as_non_root(role: Role) -> None:
    raw = a_spec()
    raw["workers"]["template"]["spec"]["containers"][0]["securityContext"] = {"runAsUser": 0}
    assert "runAsNonRoot" not in built_pod(a_subject(raw), role, 0, 0, 0)["spec"]["securityContext"]


@pytest.mark.parametrize("context", [{"privileged": True}, {"capabilities": {"add": ["CAP_SYS_ADMIN"]}}])
def test_privileged_container_allows_privilege_escalation(context: dict[str, Any]) -> None:
    raw = a_spec()
    raw["workers"]["template"]["spec"]["containers"][0]["securityContext"] = context
    container = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["spec"]["containers"][0]
    assert "allowPrivilegeEscalation" not in container["securityContext"]


def test_each_pod_mounts_its_own_credentials_only() -> None:
    for role, ordinal, name in ((Role.WORKER, 1, "worker-1."), (Role.SERVER, 0, "ps-0.")):
        volumes = built_pod(a_subject(), role, ordinal, 0, 0)["spec"]["volumes"]
        items = next(v for v in volumes if v["name"] == "paceline-tls")["secret"]["items"]
        assert [i["key"] for i in items] == ["ca.pem", f"{name}cert.pem", f"{name}key.pem"]
    insecure = a_subject(a_spec(security={"transport": "Insecure"}))
    volumes = built_pod(insecure, Role.WORKER, 0, 0, 0)["spec"]["volumes"]
    assert [v["name"] for v in volumes] == ["paceline-shm", "paceline-orders"]


def test_template_fields_pass_through_and_override_defaults() -> None:
    raw = a_spec()
    template = raw["workers"]["template"]
    template["metadata"] = {"labels": {"team": "vision"}, "annotations": {"a": "b"}}
    template["spec"] |= {"nodeSelector": {"gpu": "h200"}, "tolerations": [{"operator": "Exists"}]}
    template["spec"] |= {"runtimeClassName": "nvidia", "priorityClassName": "high"}
    template["spec"]["containers"][0]["env"] = [{"name": "OMP_NUM_THREADS", "value": "3"}]
    template["spec"]["containers"].append({"name": "sidecar", "image": "x"})
    pod = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)
    assert pod["metadata"]["labels"]["team"] == "vision"
    assert pod["metadata"]["annotations"]["a"] == "b"
    for name in ("nodeSelector", "tolerations", "runtimeClassName", "priorityClassName"):
        assert pod["spec"][name] == template["spec"][name]
    assert environment(pod)["OMP_NUM_THREADS"] == "3"
    assert [c["name"] for c in pod["spec"]["containers"]] == ["trainer", "sidecar"]


@pytest.mark.parametrize(
    ("limit", "processes", "threads"), [(None, 1, "1"), ("4", 1, "4"), ("500m", 1, "1"), ("8", 2, "4"), (2, 1, "2")]
)
def test_threads_follow_the_cpu_limit(limit: Any, processes: int, threads: str) -> None:
    raw = a_spec()
    raw["workers"]["processesPerReplica"] = processes
    if limit is not None:
        raw["workers"]["template"]["spec"]["containers"][0]["resources"] = {"limits": {"cpu": limit}}
    assert environment(built_pod(a_subject(raw), Role.WORKER, 0, 0, 0))["OMP_NUM_THREADS"] == threads


@pytest.mark.parametrize(
    ("limits", "threads", "gpu"), [({}, None, None), ({"cpu": 4}, "4", None), ({"nvidia.com/gpu": 1}, None, "1")]
)
def test_server_gets_threads_and_gpu_from_its_limits(
    limits: dict[str, int], threads: str | None, gpu: str | None
) -> None:
    raw = a_spec()
    container = {"name": "server", "resources": {"limits": limits}}
    raw["parameterServer"] = {"template": {"spec": {"containers": [container]}}}
    variables = environment(built_pod(a_subject(raw), Role.SERVER, 0, 0, 0), "server")
    assert (variables.get("OMP_NUM_THREADS"), variables.get("PACELINE_SERVER_GPU")) == (threads, gpu)


def test_one_process_for_each_gpu() -> None:
    raw = a_spec(workers=2)
    raw["workers"]["template"]["spec"]["containers"][0]["resources"] = {"limits": {"nvidia.com/gpu": 4}}
    subject = a_subject(raw)
    assert subject.spec.world_size == 8
    pod = built_pod(subject, Role.WORKER, 1, 0, 0)
    environments = local_environments(environment(pod))
    assert [e["PACELINE_ORDINAL"] for e in environments] == ["4", "5", "6", "7"]
    assert [e["CUDA_VISIBLE_DEVICES"] for e in environments] == ["0", "1", "2", "3"]
    assert [e["PACELINE_METRICS"].rpartition(":")[2] for e in environments] == ["9090", "9091", "9092", "9093"]
    volumes = {v["name"]: v for v in pod["spec"]["volumes"]}
    assert volumes["paceline-shm"]["emptyDir"] == {"medium": "Memory"}
    policy = owned.network_policy(subject, OPERATOR, [])
    assert policy["spec"]["ingress"][1]["ports"] == [{"protocol": "TCP", "port": 9090, "endPort": 9093}]


@pytest.mark.parametrize(
    ("resources", "processes"),
    [
        ({"limits": {"amd.com/gpu": 8}}, 8),
        ({"limits": {"nvidia.com/gpu.shared": 2}}, 2),
        ({"limits": {"nvidia.com/mig-1g.10gb": 2, "nvidia.com/mig-2g.20gb": "1"}}, 3),
        ({"limits": {"amd.com/cpx_nps4": 8}}, 8),
        ({"limits": {"habana.ai/gaudi": 8}}, 8),
        ({"limits": {"gpu.intel.com/xe": 2}}, 2),
        ({"claims": [{"name": "gpu"}]}, 1),
    ],
)
def test_gpu_resources_of_all_vendors_are_recognized(resources: Any, processes: int) -> None:
    raw = a_spec(workers=2)
    raw["workers"]["template"]["spec"]["containers"][0]["resources"] = resources
    subject = a_subject(raw)
    assert subject.spec.world_size == 2 * processes
    pod = built_pod(subject, Role.WORKER, 0, 0, 0)
    assert "PACELINE_GPUS" in environment(pod)


@pytest.mark.parametrize("resources", [{}, {"limits": {"cpu": 4, "example.com/gpu-memory": 16, "nvidia.com/ib": 1}}])
def test_non_gpu_resources_add_no_processes(resources: Any) -> None:
    raw = a_spec(workers=2)
    raw["workers"]["template"]["spec"]["containers"][0]["resources"] = resources
    subject = a_subject(raw)
    assert subject.spec.world_size == 2
    assert "PACELINE_GPUS" not in environment(built_pod(subject, Role.WORKER, 0, 0, 0))


@pytest.mark.parametrize(
    ("given", "seen"),
    [
        ({"NVIDIA_VISIBLE_DEVICES": "MIG-a,MIG-b"}, ["MIG-a", "MIG-b"]),
        ({"NVIDIA_VISIBLE_DEVICES": "GPU-a,GPU-b"}, ["0", "1"]),  # CUDA counts what is in the container
        ({"NVIDIA_VISIBLE_DEVICES": "all"}, ["0", "1"]),
        ({"CUDA_VISIBLE_DEVICES": "2, 3", "NVIDIA_VISIBLE_DEVICES": "MIG-a"}, ["2", "3"]),
        ({"CUDA_VISIBLE_DEVICES": ""}, ["0", "1"]),
    ],
)
def test_each_process_sees_its_own_gpu(given: dict[str, str], seen: list[str]) -> None:
    raw = a_spec(workers=1)
    raw["workers"]["processesPerReplica"] = 2
    raw["workers"]["template"]["spec"]["containers"][0]["resources"] = {"claims": [{"name": "gpus"}]}
    environments = local_environments(environment(built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)) | given)
    assert [e["CUDA_VISIBLE_DEVICES"] for e in environments] == seen


@pytest.mark.parametrize(
    ("workers", "level", "role", "scraped"),
    [
        (4, "Auto", Role.WORKER, True),
        (2048, "Auto", Role.WORKER, True),
        (2049, "Auto", Role.WORKER, False),
        (2049, "Auto", Role.SERVER, True),
        (4, "Aggregated", Role.WORKER, False),
        (2049, "Detailed", Role.WORKER, True),
    ],
)
def test_workers_are_not_scraped_at_the_aggregated_level(workers: int, level: str, role: Role, scraped: bool) -> None:
    raw = a_spec(workers=workers, observability={"level": level})
    metadata = built_pod(a_subject(raw), role, 0, 0, 0)["metadata"]
    assert metadata["labels"].get("paceline.dev/scrape") == ("true" if scraped else None)
    assert metadata["annotations"].get("prometheus.io/scrape") == ("true" if scraped else None)


def test_each_process_has_a_named_metrics_port() -> None:
    raw = a_spec()
    raw["workers"]["processesPerReplica"] = 3
    container = built_pod(a_subject(raw), Role.WORKER, 0, 0, 0)["spec"]["containers"][0]
    assert {p["name"]: p["containerPort"] for p in container["ports"]} == {
        "metrics": 9090,
        "metrics-1": 9091,
        "metrics-2": 9092,
    }
    server = built_pod(a_subject(raw), Role.SERVER, 0, 0, 0)["spec"]["containers"][0]
    assert {p["name"]: p["containerPort"] for p in server["ports"]} == {"wire": 7070, "metrics": 9090}


def test_server_template_defaults_to_the_worker_image() -> None:
    plain = built_pod(a_subject(), Role.SERVER, 0, 0, 0)["spec"]["containers"][0]
    assert (plain["name"], plain["image"]) == ("server", "example/image:1")
    raw = a_spec()
    own = {"name": "server", "resources": {"limits": {"memory": "8Gi"}}}
    raw["parameterServer"]["template"] = {"spec": {"containers": [own]}}
    container = built_pod(a_subject(raw), Role.SERVER, 0, 0, 0)["spec"]["containers"][0]
    assert container["image"] == "example/image:1"
    assert container["resources"] == {"limits": {"memory": "8Gi"}, "requests": {"cpu": "100m"}}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"env": [{"name": "PACELINE_ROLE", "value": "x"}]}, "env: PACELINE_ROLE is set by the operator"),
        ({"image": None}, "image: is required in a cluster"),
    ],
)
def test_reserved_variable_or_missing_image_is_rejected(change: dict[str, Any], message: str) -> None:
    raw = a_spec()
    raw["workers"]["template"]["spec"]["containers"][0] |= change
    assert message in "; ".join(pods.problems(a_subject(raw)))


def allowed(policy: dict[str, Any], namespace: str, labels: dict[str, str], port: int) -> bool:
    """Return True if the NetworkPolicy lets this peer reach the port."""

    def fits(selector: dict[str, Any] | None, actual: dict[str, str]) -> bool:
        return selector is None or all(actual.get(k) == v for k, v in selector.get("matchLabels", {}).items())

    def peer(p: dict[str, Any]) -> bool:
        if "ipBlock" in p:
            return False  # The only one is link-local, and so matches no pod.
        where = p.get("namespaceSelector")
        inside = namespace == "team" if where is None else fits(where, {"kubernetes.io/metadata.name": namespace})
        return inside and fits(p.get("podSelector"), labels)

    def open_port(rule: dict[str, Any]) -> bool:
        return "ports" not in rule or any(p["port"] <= port <= p.get("endPort", p["port"]) for p in rule["ports"])

    return any(open_port(r) and any(peer(p) for p in r["from"]) for r in policy["spec"]["ingress"])


@pytest.mark.parametrize(
    ("namespace", "labels", "port", "expected"),
    [
        ("team", {"paceline.dev/training": "digits"}, 7070, True),
        ("team", {"paceline.dev/training": "digits"}, 40_000, True),
        ("team", {"paceline.dev/training": "other"}, 7070, False),
        ("elsewhere", {"paceline.dev/training": "digits"}, 7070, False),
        (OPERATOR, {"app.kubernetes.io/name": "paceline-operator"}, 9090, True),
        (OPERATOR, {"app.kubernetes.io/name": "paceline-operator"}, 7070, False),
        (OPERATOR, {"app.kubernetes.io/name": "something"}, 9090, False),
        ("monitoring", {"app": "prometheus"}, 9090, True),
        ("monitoring", {"app": "prometheus"}, 7070, False),
        (OPERATOR, {"app.kubernetes.io/name": "paceline-operator"}, 15008, True),
        ("monitoring", {"app": "prometheus"}, 15008, False),  # Istio's tunnel would let it reach every port.
    ],
)
def test_network_policy_admits_only_expected_peers(
    namespace: str, labels: dict[str, str], port: int, expected: bool
) -> None:
    prometheus = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
    policy = owned.network_policy(a_subject(), OPERATOR, [prometheus])
    assert allowed(policy, namespace, labels, port) is expected


def test_network_policy_admits_no_address_but_that_of_istios_probes() -> None:
    rules = owned.network_policy(a_subject(), OPERATOR, [])["spec"]["ingress"]
    blocks = [peer["ipBlock"] for rule in rules for peer in rule["from"] if "ipBlock" in peer]
    assert blocks == [{"cidr": "169.254.7.127/32"}]


def test_operator_imports_without_torch_or_the_trainer() -> None:
    code = (
        "import sys; sys.modules['torch'] = None; sys.modules['paceline'] = None\n"
        "import paceline_operator.__main__, paceline_operator.definition.crd, paceline_operator.helm_test"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_pod_manifest_stays_small_with_10000_workers() -> None:
    subject = a_subject(a_spec(workers=10_000, servers=64))
    assert len(json.dumps(built_pod(subject, Role.WORKER, 0, 0, 0))) < 100_000


def test_pods_from_one_builder_are_independent() -> None:
    raw = a_spec(workers=3, strategy="AllReduce")
    raw["workers"]["template"]["spec"]["containers"][0]["env"] = [{"name": "GROUP_RANK", "value": "the user's"}]
    builder = pods.PodBuilder(a_subject(raw), Role.WORKER, attempt=0)
    built = [builder.pod(ordinal, incarnation=10 + ordinal) for ordinal in range(3)]
    for ordinal, pod in enumerate(built):
        variables = environment(pod)
        assert (variables["PACELINE_ORDINAL"], variables["PACELINE_INCARNATION"]) == (str(ordinal), str(10 + ordinal))
        assert (variables["RANK"], variables["GROUP_RANK"]) == (str(ordinal), "the user's")
        assert pod == built_pod(a_subject(raw), Role.WORKER, ordinal, 0, 10 + ordinal)


@pytest.mark.parametrize("attempt", [0, 3])
def test_run_id_is_the_uid_in_every_attempt(attempt: int) -> None:
    subject = replace(a_subject(), uid="01234567-89ab-cdef-0123-456789abcdef")
    assert environment(built_pod(subject, Role.WORKER, 1, attempt, attempt))[RUN_ID] == "0123456789abcdef" * 2


@pytest.mark.parametrize(("role", "name"), [(Role.WORKER, "trainer"), (Role.SERVER, "server")])
@pytest.mark.parametrize("settings", [{}, {"resume": True}, {"exclude": ["data/", "$(HOME)", "\\$$"]}])
def test_pod_gets_a_results_policy_that_is_not_the_default(role: Role, name: str, settings: dict[str, Any]) -> None:
    subject = a_subject(a_spec() | {"results": {"to": "s3://bucket/runs", **settings}})
    text = environment(built_pod(subject, role, 0, 0, 0), name).get(results_policy.POLICY, "null")
    assert json.loads(text) == ({"exclude": [], "resume": False} | settings if settings else None)
    assert "$" not in text
