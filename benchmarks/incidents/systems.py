"""The jobs of the benchmark, and their manifests for each system, tuned as well as we know how."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.cluster.conftest import IMAGE as PLAIN_IMAGE
from tests.cluster.conftest import training
from tests.support.cluster_nodes import SAFE

Object = dict[str, Any]
NAME = "job"
NODES = ("node21", "node22", "node23")  # Two workers and a spare.
IMAGE = "localhost/paceline-with-compiler:1"
AGENT = "in-place-restart-agent"
HANG_SECONDS = 15  # Paceline's stall timeout, and the timeout of the collectives under JobSet.
PACELINE = "Paceline"
IN_PLACE = "JobSet, in place"
RECREATE = "JobSet, recreating"
MAX_INT32 = 2**31 - 1


@dataclass(frozen=True)
class Workload:
    """One script, and the nodes that it may use."""

    name: str
    script: str
    save_steps: int
    fault_steps: tuple[int, ...]  # After a save.
    step_seconds: float = 0.2
    frozen_bytes: int = 0  # With those, the script is not compiled, and its volume is slow.
    nodes: tuple[str, ...] = NODES
    extra_save_seconds: float | None = None


PLAIN = Workload("Plain loop", "plain.py", 20, (10,))
TRAINER = Workload("Trainer", "with_trainer.py", 100, (50,))
LARGE = Workload("Trainer with 500 MB", "with_trainer.py", 500, (62, 187, 312, 437), 0.5, 500_000_000)
SLOW_VOLUME = "slow_volume.so"


def manifests(system: str, workload: Workload, folder: Path, moves_from_nodes: bool) -> list[Object]:
    """Return the objects that run a workload, with `folder` as its shared volume. The job itself comes last.

    Several incidents within minutes would make Paceline avoid a node, which `moves_from_nodes` allows.
    """
    template = _template(workload, folder)
    if system == PACELINE:
        return [_of_paceline(workload, template, moves_from_nodes)]
    return [*_rights_of_agent(), _of_jobset(system, template)]


def _add_variables(template: Object, values: Mapping[str, object]) -> None:
    for name, value in values.items():
        is_field = isinstance(value, dict)
        entry = {"valueFrom": {"fieldRef": value}} if is_field else {"value": str(value)}
        template["spec"]["containers"][0]["env"].append({"name": name, **entry})


def _template(workload: Workload, folder: Path) -> Object:
    allowed = {"key": "kubernetes.io/hostname", "operator": "In", "values": list(workload.nodes)}
    apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"job": NAME}}}
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    container = {
        "name": "trainer",
        "image": PLAIN_IMAGE if workload.frozen_bytes else IMAGE,
        "command": ["torchrun", f"/shared/{workload.script}"],
        "env": [],
        "volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
    }
    pod = {
        "containers": [container],
        "volumes": [{"name": "shared", "hostPath": {"path": str(folder)}}],
        "tolerations": [{"key": "paceline.test/added", "operator": "Exists"}],
        "affinity": {
            "nodeAffinity": {required: {"nodeSelectorTerms": [{"matchExpressions": [allowed]}]}},
            "podAntiAffinity": {required: [apart]},
        },
    }
    template = {"metadata": {"labels": {"job": NAME}}, "spec": pod}
    settings = {"STEP_SECONDS": workload.step_seconds, "SAVE_STEPS": workload.save_steps, "OMP_NUM_THREADS": 1}
    if workload.frozen_bytes:
        _add_variables(template, {"FROZEN_BYTES": workload.frozen_bytes, "LD_PRELOAD": f"/shared/{SLOW_VOLUME}"})
    _add_variables(template, {**settings, "PYTHONPATH": "/mnt/venv-packages", "NODE": {"fieldPath": "spec.nodeName"}})
    return template


def _of_paceline(workload: Workload, template: Object, moves_from_nodes: bool) -> Object:
    policy: Object = {"stallTimeoutSeconds": HANG_SECONDS, "backoffLimit": 100}
    policy |= {} if moves_from_nodes else {"maxAvoidedNodes": 0}
    policy |= {} if workload is PLAIN else {"keepProgress": True, "extraSaveSeconds": workload.extra_save_seconds}
    manifest: Object = training(NAME, [], workers=2, strategy="AllReduce", **policy)
    manifest["spec"]["workers"] |= {"launcher": "Command", "template": template}
    manifest["spec"]["record"] = {"to": "/shared/record"}
    safe = {"nodeSelector": {"kubernetes.io/hostname": SAFE}, "containers": [{"name": "server"}]}
    manifest["spec"]["allReduce"] = {"template": {"spec": safe}}
    return manifest


def _of_jobset(system: str, template: Object) -> Object:
    """Return the JobSet, with what its webhook would add."""
    pod = template["spec"]
    container = pod["containers"][0]
    index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
    _add_variables(template, {"PET_NODE_RANK": index, "PET_NNODES": 2, "PET_MASTER_ADDR": f"{NAME}-w-0-0.{NAME}"})
    _add_variables(template, {"COLLECTIVE_TIMEOUT": HANG_SECONDS, "RESUME": 1})
    for taint in ("unreachable", "not-ready"):
        toleration = {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute"}
        pod["tolerations"].append(toleration | {"tolerationSeconds": 0})
    job: Object = {"parallelism": 2, "completions": 2, "completionMode": "Indexed", "template": template}
    if system == IN_PLACE:
        # The agent runs in the main container, because its sidecar mode needs Kubernetes 1.35.
        command = "exec " + " ".join(container["command"])
        own_name = {"fieldPath": "metadata.name"}
        _add_variables(template, {"WORKER_COMMAND": command, "JOBSET_NAME": NAME, "POD_NAME": own_name})
        container["command"] = [f"/shared/{AGENT}"]
        # A restarted container would otherwise lose the compiler's cache.
        container["volumeMounts"].append({"name": "tmp", "mountPath": "/tmp"})
        pod["volumes"].append({"name": "tmp", "emptyDir": {}})
        pod |= {"restartPolicy": "OnFailure", "serviceAccountName": AGENT}
        job |= {"backoffLimit": MAX_INT32, "podReplacementPolicy": "Failed"}
    else:
        pod["restartPolicy"] = "Never"
        job["backoffLimit"] = 0
    spec = {
        "replicatedJobs": [{"name": "w", "replicas": 1, "template": {"spec": job}}],
        "failurePolicy": {
            "maxRestarts": 100,
            "restartStrategy": "InPlaceRestart" if system == IN_PLACE else "Recreate",
        },
        "successPolicy": {"operator": "All"},
        "startupPolicy": {"startupPolicyOrder": "AnyOrder"},
        "network": {"enableDNSHostnames": True, "publishNotReadyAddresses": True},
    }
    return {"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": {"name": NAME}, "spec": spec}


def _rights_of_agent() -> list[Object]:
    group = "rbac.authorization.k8s.io"
    named = {"metadata": {"name": AGENT}}
    rules = [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["patch"]},
        {"apiGroups": ["jobset.x-k8s.io"], "resources": ["jobsets"], "verbs": ["get", "list", "watch"]},
    ]
    binding = {
        "subjects": [{"kind": "ServiceAccount", "name": AGENT}],
        "roleRef": {"apiGroup": group, "kind": "Role", "name": AGENT},
    }
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", **named},
        {"apiVersion": f"{group}/v1", "kind": "Role", **named, "rules": rules},
        {"apiVersion": f"{group}/v1", "kind": "RoleBinding", **named, **binding},
    ]
