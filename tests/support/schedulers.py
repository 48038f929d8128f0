"""Real Kueue and gang schedulers in the test cluster, and GPUs that exist only in the node's status."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import yaml

from tests.cluster.conftest import API, HOME, ROOT, container_of, helm, images, inside, kubectl, training, wait_for

FOLDER = HOME / "schedulers"
MANAGED = "paceline.test/kueue"  # Kueue sees only namespaces with this label, so it cannot disturb other tests.
KUEUE = "kueue.x-k8s.io/v1beta2"
KUEUE_CONFIGURATION = {
    "apiVersion": "config.kueue.x-k8s.io/v1beta2",
    "kind": "Configuration",
    "leaderElection": {"leaderElect": False},
    "featureGates": {"VisibilityOnDemand": False},
    "waitForPodsReady": {"timeout": "30m", "blockAdmission": False},  # The default from Kueue 0.19.
    "managedJobsNamespaceSelector": {"matchExpressions": [{"key": MANAGED, "operator": "Exists"}]},
    "integrations": {"frameworks": ["pod"], "externalFrameworks": ["DistributedTraining.v1alpha1.paceline.dev"]},
}


def fetch(what):
    subprocess.run([ROOT / "tests/cluster/schedulers", what], check=True)


def apply(*objects, check=True):
    return kubectl("apply", "--server-side", "-f", "-", text=yaml.safe_dump_all(objects), check=check)


def kueue_object(kind, name, **fields):
    return {"apiVersion": KUEUE, "kind": kind, "metadata": {"name": name}, **fields}


@contextmanager
def kueue() -> Iterator[None]:
    """Install Kueue from its own chart, with its webhooks. It is stopped afterwards."""
    fetch("kueue")
    (FOLDER / "kueue/Dockerfile").write_text("FROM localhost/paceline-debian\nCOPY kueue /manager\nUSER 65532\n")
    images("add", FOLDER / "kueue", "localhost/kueue:test")
    manager = {
        "image": {"repository": "localhost/kueue", "tag": "test", "pullPolicy": "Never"},
        "resources": {"requests": {"cpu": "10m"}},
    }
    values = {
        "controllerManager": {
            "manager": manager,
            "readinessProbe": {"initialDelaySeconds": 1, "periodSeconds": 2, "timeoutSeconds": 30},
            "livenessProbe": {"timeoutSeconds": 30, "failureThreshold": 30},
        },
        "managerConfig": {"controllerManagerConfigYaml": yaml.safe_dump(KUEUE_CONFIGURATION)},
    }
    chart = helm(
        "template", "kueue", str(FOLDER / "kueue-chart"), "--set-json", json.dumps(values), namespace="kueue-system"
    )
    # While an APIService is unavailable, no namespace of the cluster can be deleted.
    objects = [item for item in yaml.load_all(chart, yaml.CSafeLoader) if item and item["kind"] != "APIService"]
    for item in objects:
        if item["kind"] == "CustomResourceDefinition":  # Old versions would need its webhook after it has stopped.
            for version in item["spec"]["versions"]:
                version["served"] = version["storage"]
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kueue-system"}}
    kubectl("apply", "-f", str(ROOT / "manifests/kueue-rbac.yaml"))
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": [namespace, *objects]})
    kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", text=text)
    try:
        probe = kueue_object("ResourceFlavor", "probe")
        wait_for(lambda: "serverside-applied" in apply(probe, check=False), "Kueue's webhook")
        yield
    finally:
        hooks = "mutatingwebhookconfigurations,validatingwebhookconfigurations"
        kubectl("delete", hooks, "-l", "app.kubernetes.io/name=kueue")
        kubectl("delete", "-n", "kueue-system", "deploy/kueue-controller-manager")


def wait_until_established(name):
    """Wait for a CRD. `kubectl wait` fails if it comes before the CRD has any condition."""

    def is_established():
        status = API.get(f"/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{name}")["status"]
        return any((each["type"], each["status"]) == ("Established", "True") for each in status["conditions"] or ())

    wait_for(is_established, f"the CRD {name}")


def install_kueue_definitions():
    """Install the CRDs that the operator uses, without Kueue's controller and webhooks."""
    fetch("definitions")
    for plural in ("workloads", "resourceflavors", "workloadpriorityclasses"):
        text = (FOLDER / f"kueue-definitions/kueue.x-k8s.io_{plural}.yaml").read_text()
        definition = yaml.load(text, yaml.CSafeLoader)
        for version in definition["spec"]["versions"]:
            version["served"] = version["storage"]  # Old versions would need the conversion webhook.
        kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", text=json.dumps(definition))
        wait_until_established(definition["metadata"]["name"])


def install_pod_groups(scheduler):
    """Install a scheduler's PodGroup CRD, and return its name."""
    fetch("definitions")
    definition = yaml.safe_load((FOLDER / f"{scheduler}.yaml").read_text())
    apply(definition)
    wait_until_established(definition["metadata"]["name"])
    return definition["metadata"]["name"]


@contextmanager
def coscheduler(folder) -> Iterator[None]:
    """Run a second scheduler with the coscheduling plugin, under the name that its chart gives it."""
    fetch("coscheduling")
    install_pod_groups("Coscheduling")
    plugins = {
        "multiPoint": {"enabled": [{"name": "Coscheduling"}]},
        "queueSort": {"disabled": [{"name": "PrioritySort"}]},
    }
    configuration = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "leaderElection": {"leaderElect": False},
        "clientConnection": {"kubeconfig": str(HOME / "state/admin.kubeconfig")},
        "profiles": [{"schedulerName": "scheduler-plugins-scheduler", "plugins": plugins}],
    }
    (folder / "scheduler.yaml").write_text(yaml.safe_dump(configuration))
    command = inside(str(FOLDER / "coscheduler"), f"--config={folder}/scheduler.yaml", "--secure-port=0")
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGTERM)


@contextmanager
def gpus(resource, count) -> Iterator[None]:
    """Advertise GPUs on the node. Tests that run at the same time must use different resource names."""

    def advertise(value):
        patch = json.dumps({"status": {"capacity": {resource: value}, "allocatable": {resource: value}}})
        kubectl("patch", "node/node0", "--subresource=status", "--type=merge", "-p", patch)

    advertise(str(count))
    try:
        yield
    finally:
        advertise(None)


def needs_gpus(name, resource):
    """Return a training of two workers with one GPU each, which must run at the same time to finish."""
    script = "import torch.distributed as dist; dist.init_process_group('gloo'); dist.barrier()"
    manifest = training(name, ["python", "-c", script], workers=2, strategy="AllReduce", backoffLimit=0)
    container_of(manifest).update(
        resources={"limits": {resource: 1}}, env=[{"name": "CUDA_VISIBLE_DEVICES", "value": ""}]
    )
    return manifest


def check_ran_in_turn(trainings, names):
    """Wait for the trainings, and check that each succeeded at once and that their workers never ran together."""
    spans = []
    for name in names:
        status = trainings.wait(name)
        assert (status["phase"], status["attempt"], status["failures"]) == ("Succeeded", 0, []), status
        ends = [pod["status"]["containerStatuses"][0]["state"]["terminated"] for pod in trainings.pods(name, "worker")]
        spans.append((max(end["startedAt"] for end in ends), min(end["finishedAt"] for end in ends)))
    first, second = sorted(spans)
    assert first[1] <= second[0]
