"""Installing, testing and uninstalling the chart, and the images."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster import audit
from tests.cluster.conftest import (
    OWN,
    OWN_ONLY,
    ROOT,
    SETTINGS,
    SYSTEM,
    Trainings,
    container_of,
    helm,
    images,
    install,
    kubectl,
    operator_pods,
    training,
    wait_for,
)
from tests.support.charts_chart import render

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
OWN_IMAGE = "registry.example.com/team/mine:1"


def test_helm_test_runs_a_real_training(cluster: None) -> None:
    helm("test", "paceline")
    assert "Succeeded" in kubectl("get", "pod", "-n", SYSTEM, "paceline-test", "-o", "jsonpath={.status.phase}")
    assert "all workers have finished their scripts" in kubectl("logs", "-n", SYSTEM, "paceline-test")


def test_operator_image_is_small_and_non_root(cluster: None) -> None:
    def sizes() -> set[int]:
        nodes = json.loads(kubectl("get", "nodes", "-o", "json"))["items"]
        listed = [image for node in nodes for image in node["status"].get("images", ())]
        return {image["sizeBytes"] for image in listed if "paceline/operator" in str(image["names"])}

    (size,) = wait_for(sizes, "the kubelet to list the image")
    assert size < 250_000_000
    shell = ("exec", "-n", SYSTEM, "deploy/paceline", "--")
    assert "No module named 'torch'" in kubectl(*shell, "python3", "-c", "import torch", check=False)
    assert kubectl(*shell, "id", "-u").strip() == "1000"
    for program in ("gcc", "cc", "ld"):
        assert not kubectl(*shell, "sh", "-c", f"command -v {program} || true").strip()


@OWN_ONLY
def test_documented_dockerfile_builds_a_working_image(trainings: Trainings, tmp_path: Path) -> None:
    lines = re.search(r"```dockerfile\n(.*?)```", (ROOT / "docs/own-image.md").read_text(), re.S)
    assert lines is not None
    (tmp_path / "Dockerfile").write_text(lines[1])
    (tmp_path / "train.py").write_text(
        "import einops, torch, paceline\n"
        "model = torch.nn.Linear(4, 1)\n"
        "model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))\n"
        "for step in range(3):\n"
        "    optimizer.zero_grad(); model(torch.ones(2, 4)).sum().backward(); optimizer.step()\n"
        "print('einops', einops.__version__)\n"
    )
    images("add", tmp_path, OWN_IMAGE)
    manifest = training("mine", ["python", "train.py"], workers=2, strategy="Asynchronous")
    container_of(manifest)["image"] = OWN_IMAGE
    trainings.apply(manifest)
    status = trainings.wait("mine")
    assert status["phase"] == "Succeeded", status
    assert "einops" in trainings.kubectl("logs", "mine-worker-0")


@pytest.mark.exclusive
def test_trainings_survive_helm_uninstall(trainings: Trainings) -> None:
    trainings.apply(training("kept", ["sleep", "300"], strategy="AllReduce"))
    wait_for(lambda: trainings.pods("kept"), "pods")
    helm("uninstall", "paceline", "--wait")
    kinds = "all,rolebindings,roles,networkpolicies"
    gone = lambda: "No resources found" in kubectl("get", kinds, "-n", SYSTEM, "-l", "helm.sh/chart")  # noqa: E731
    wait_for(gone, "the operator to go")
    assert trainings.pods("kept")
    trainings.kubectl("create", "rolebinding", "owner", "--clusterrole=admin", "--user=owner")
    try:
        trainings.kubectl("delete", "dt", "kept", "--as=owner")
    finally:
        install(SETTINGS)
    wait_for(lambda: not trainings.pods("kept"), "the pods to go")


ALONE = {**SETTINGS, "rbac": {"scope": "Namespace"}, "crds": {"enabled": False, "admissionPolicy": False}}


@pytest.fixture
def alone(trainings: Trainings) -> Iterator[Trainings]:
    """Yield a namespace with its own operator, while the cluster-wide operator is scaled to zero."""
    out = Trainings("paceline-alone")
    scale = ("scale", "-n", SYSTEM, "deploy/paceline")
    try:
        kubectl(*scale, "--replicas=0")
        wait_for(lambda: not operator_pods(), "the cluster's operator to exit")
        install(ALONE, out.namespace)
        yield out
        helm("uninstall", "paceline", namespace=out.namespace)
    finally:
        kubectl(*scale, "--replicas=1")
        kubectl("rollout", "status", "-n", SYSTEM, "deploy/paceline")
        kubectl("delete", "namespace", out.namespace, "--wait=false")


@pytest.mark.exclusive
def test_namespaced_operator_needs_no_rights_elsewhere(alone: Trainings, trainings: Trainings) -> None:
    trainings.apply(training("elsewhere", ["sleep", "1"]))
    alone.apply(training("here", ["python", "-c", "print('no training')"]))
    alone.apply(training("digits", ["python", "-m", "paceline.examples.digits", "--epochs", "1"]))
    assert alone.wait("digits")["phase"] == "Succeeded"
    assert alone.wait("here")["phase"] == "Failed"
    assert (trainings.status("elsewhere"), trainings.pods("elsewhere")) == ({}, [])
    if OWN:
        granted = render(ALONE)
        used, forbidden = audit.asked(f"system:serviceaccount:{alone.namespace}:paceline", granted)
        assert forbidden == []
        assert used <= audit.granted(granted)
