"""The kubelet delivers renewed certificates to running pods, and new connections use them."""

import base64
import json
import time
from typing import Any

import pytest

from paceline_core.lifecycle import signatures
from paceline_core.lifecycle.launch import Role
from paceline_credentials import Authority
from paceline_operator.objects import credentials, labels, owned
from paceline_operator.objects.pods import Subject
from tests.cluster.conftest import Trainings, container_of, kubectl, training, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SECONDS, OLD = 1800.0, 1790.0 * 2 / 3  # of life; how old the first are: the operator begins to renew them at once
FILE = "/var/run/paceline/tls/cert.pem"
SCRIPT = f"""
import os, socket, time, torch, paceline
model, optimizer = torch.nn.Linear(4, 1), None
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
first = open({FILE!r}).read()
model, optimizer = paceline.distribute(model, optimizer)
while open({FILE!r}).read() == first:
    time.sleep(0.2)
    optimizer.zero_grad(); model(torch.ones(2, 4)).square().mean().backward(); optimizer.step()
print("renewed", flush=True)
for fd in map(int, os.listdir("/proc/self/fd")):
    try:
        with socket.socket(fileno=os.dup(fd)) as found:
            if found.getpeername()[1] == 7070: found.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass
for _ in range(20):
    optimizer.zero_grad(); model(torch.ones(2, 4)).square().mean().backward(); optimizer.step()
"""


def old_secret(manifest: dict[str, Any]) -> dict[str, Any]:
    """The Secret of this training, as if it had been made some time ago."""
    subject = Subject.of(manifest)
    authority = Authority(subject.name, SECONDS, time.time() - OLD)
    return owned.secret(subject, authority.issue(credentials.servers(subject.spec), credentials.workers(subject.spec)))


def test_renewed_certificates_reach_running_pods(trainings: Trainings) -> None:
    manifest = training("lasting", ["python", "-c", SCRIPT], strategy="Asynchronous", suspend=True)
    manifest["spec"]["security"] = {"certificateSeconds": SECONDS}
    container_of(manifest)["resources"] = {"limits": {"cpu": "1"}}
    trainings.apply(manifest)
    trainings.until("lasting", phase="Suspended")
    secret = old_secret(trainings.get("lasting"))
    kubectl("create", "-f", "-", text=json.dumps(secret))
    trainings.kubectl("patch", "dt", "lasting", "--type=merge", "-p", '{"spec":{"runPolicy":{"suspend":false}}}')
    wait_for(lambda: "renewed" in trainings.log("lasting-worker-0"), "new files in a pod")
    status = trainings.wait("lasting")
    assert (status["phase"], status["restarts"]) == ("Succeeded", 0)
    name = signatures.secret_name("lasting", trainings.get("lasting")["metadata"]["uid"])
    now = json.loads(trainings.kubectl("get", "secret", name, "-o", "json"))["data"]
    key = f"{labels.replica_name(Role.WORKER, 0)}.cert.pem"
    assert now[key] != secret["data"][key]
    assert base64.b64decode(now["ca.pem"]).count(b"BEGIN CERTIFICATE") == 2
    assert "CertificatesRenewed" in trainings.kubectl("describe", "dt", "lasting")
