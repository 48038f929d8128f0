"""On real pods: a wrong image is corrected, a bug ends its training, and a template's settings hold."""

import pytest

from tests.cluster.conftest import IMAGE, Trainings, container_of, linear, training

# tests/operator and tests/control_plane cover these without a kubelet.
pytestmark = [pytest.mark.slow, pytest.mark.sweep, pytest.mark.timeout(600)]


def test_wrong_image_is_corrected_by_applying_again(trainings: Trainings) -> None:
    manifest = training("typo", ["python", "-c", linear(5)], backoffLimit=0)
    container_of(manifest).update(image="localhost/missing:1", imagePullPolicy="Never")
    trainings.apply(manifest)
    trainings.until("typo", reason="ErrImageNeverPull")
    container_of(manifest)["image"] = IMAGE
    trainings.apply(manifest)
    assert trainings.wait("typo")["phase"] == "Succeeded"


@pytest.mark.parametrize(
    ("last_line", "reason", "words"),
    [("{}['label']", "NoProgress", "KeyError at"), ("raise SystemExit(42)", "FatalExitCode", "exit code 42")],
)
def test_bug_ends_the_training(trainings: Trainings, last_line: str, reason: str, words: str) -> None:
    policy = {"backoffLimit": 100, "noProgressSeconds": 20, "failOnExitCodes": [42]}
    command = ["sh", "-c", 'echo "$0" >/tmp/train.py; exec python /tmp/train.py', f"{linear(3)}\n{last_line}"]
    trainings.apply(training("bug", command, strategy="AllReduce", **policy))
    status = trainings.wait("bug")
    assert (status["phase"], status["reason"]) == ("Failed", reason), status["message"]
    assert words in status["message"]


def test_custom_metrics_port_and_variable_from_a_config_map_are_used(trainings: Trainings) -> None:
    trainings.kubectl("create", "configmap", "settings", "--from-literal=OMP_NUM_THREADS=3")
    script = f"import os\nassert os.environ['OMP_NUM_THREADS'] == '3'\n{linear(100, pause=0.1)}"
    manifest = training("own", ["python", "-c", script], backoffLimit=0)
    manifest["spec"]["observability"] = {"metricsPort": 9200}
    container_of(manifest)["envFrom"] = [{"configMapRef": {"name": "settings"}}]
    trainings.apply(manifest)
    trainings.until("own", reason="Training")  # The operator has read that from the server's port.
    assert trainings.wait("own")["phase"] == "Succeeded"
