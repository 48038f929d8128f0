"""Helpers for cluster/test_checkpoints.py and the tests that build on it."""

import json
import re
from copy import deepcopy
from pathlib import Path
from typing import Any

from tests.cluster.conftest import (
    Trainings,
    container_of,
    example,
    once,
    paced,
)
from tests.support.cluster_training import local_sha

NAME = "digits-checkpoint"


def a_training(epochs: int, steps: int, servers: int = 1, **checkpoint: Any) -> dict[str, Any]:
    """Return the example with two workers. An epoch takes at least 3 s, and worker 0 logs the weights' SHA-256."""
    manifest = example(NAME)
    manifest["spec"]["workers"]["replicas"] = 2
    manifest["spec"]["parameterServer"]["replicas"] = servers
    container = container_of(manifest)
    container["command"] = ["python", "-c", paced(0.07), "--epochs", str(epochs), "--save", "weights.safetensors"]
    manifest["spec"]["checkpoint"] |= {"everySteps": steps} | checkpoint
    return manifest


def as_ring(manifest: dict[str, Any]) -> dict[str, Any]:
    """Convert the manifest to AllReduce, where the coordinator and every worker mount the volume."""
    servers = manifest["spec"].pop("parameterServer")
    pod, mounted = servers["template"]["spec"], manifest["spec"]["workers"]["template"]["spec"]
    mounted |= {"volumes": pod["volumes"], "securityContext": pod["securityContext"]}
    container_of(manifest)["volumeMounts"] = pod["containers"][0]["volumeMounts"]
    manifest["spec"] |= {"topology": "AllReduce", "allReduce": {"template": servers["template"]}}
    return manifest


def undisturbed(manifest: dict[str, Any], folder: Path) -> str:
    """Return the SHA-256 of an undisturbed local run's weights, computed once for each training."""
    plain = deepcopy(manifest | {"spec": {k: v for k, v in manifest["spec"].items() if k != "checkpoint"}})
    command = container_of(plain)["command"]
    container_of(plain)["command"] = ["python", "-m", "paceline.examples.digits", *command[command.index("--epochs") :]]
    spec = plain["spec"]
    key = [spec.get("parameterServer", {}).get("strategy"), spec["workers"]["replicas"], container_of(plain)["command"]]
    return once(folder, json.dumps(key), lambda: local_sha(plain, folder))


def sha(trainings: Trainings) -> str:
    log = trainings.kubectl("logs", f"{NAME}-worker-0")
    match = re.search(r"SHA-256 ([0-9a-f]{64})", log)
    assert match is not None, log
    return match[1]


def saved(trainings: Trainings) -> int:
    return int(trainings.status(NAME).get("checkpoint", {}).get("step", 0))


def killed(trainings: Trainings, replica: str = "worker-1", by: str = "SIGKILL") -> None:
    """Send a signal to the pod's script rather than its entrypoint, as the OOM killer would."""
    script = f"import os, signal; os.kill(int(open('/proc/1/task/1/children').read().split()[0]), signal.{by})"
    trainings.kubectl("exec", f"{NAME}-{replica}", "--", "python", "-c", script)


def stopped(trainings: Trainings, replica: str = "worker-1") -> None:
    killed(trainings, replica, by="SIGSTOP")


def taken_by_a_user(trainings: Trainings, replica: str = "worker-1") -> None:
    trainings.kubectl("delete", "pod", f"{NAME}-{replica}", "--wait=false")


def out_of_memory(trainings: Trainings, replica: str = "worker-1") -> None:
    """Make the kernel kill the script: raise its OOM score, then fill the container's memory."""
    script = """
import os, time
pid = int(open("/proc/1/task/1/children").read().split()[0])
open(f"/proc/{pid}/oom_score_adj", "w").write("1000")
for _ in range(256):
    held, holds = os.pipe()
    if not os.fork():
        memory = b"x" * (16 << 20)
        os.write(holds, b"x")
        time.sleep(600)
    os.close(holds)
    os.read(held, 1)
"""
    trainings.kubectl("exec", f"{NAME}-{replica}", "--", "python", "-c", script, check=False)
