"""Real trainings in real pods: the same results as on one machine, and nothing left behind."""

import os
import random
import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster.conftest import IMAGE, SYSTEM, Trainings, container_of, example, kubectl, paced, training, wait_for
from tests.support.cluster_training import evict, local_sha
from tests.support.cluster_trouble import documented
from tests.support.seeds import chosen_seed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
STORM_SECONDS = int(os.environ.get("PACELINE_STORM_SECONDS", "60"))  # `make sweep` has more
DIGITS = ["python", "-m", "paceline.examples.digits"]


def test_synchronous_pods_match_a_local_runs_weights(trainings: Trainings, tmp_path: Path) -> None:
    manifest = example("digits")
    manifest["spec"]["workers"]["replicas"] = 2
    manifest["spec"]["parameterServer"]["replicas"] = 1
    container_of(manifest)["command"] += ["--epochs", "1", "--save", "weights.safetensors"]
    trainings.apply(manifest)
    status = trainings.wait("digits")
    assert (status["phase"], status["reason"]) == ("Succeeded", "TrainingSucceeded")
    assert status["reported"]["accuracy"] > 0.5
    assert status["step"] == status["totalSteps"]
    log = trainings.kubectl("logs", "digits-worker-0")
    match = re.search(r"SHA-256 ([0-9a-f]{64})", log)
    assert match is not None, log
    assert match[1] == local_sha(manifest, tmp_path)
    wait_for(lambda: not trainings.pods("digits", "ps"), "the servers to be removed")
    assert len(trainings.pods("digits", "worker")) == 2, "finished workers stay for their logs"
    trainings.kubectl("delete", "dt", "digits")
    wait_for(lambda: nothing_left(trainings), "everything of the training to go")


def nothing_left(trainings: Trainings) -> bool:
    kinds = "pods,services,secrets,networkpolicies"
    return "No resources found" in trainings.kubectl("get", kinds, "-l", "paceline.dev/training")


def test_clean_pod_policy_decides_which_pods_remain(trainings: Trainings) -> None:
    left = {"All": set(), "None": {"ps", "worker"}}  # what does not happen is looked for last
    for policy in left:
        trainings.apply(training(policy.lower(), [*DIGITS, "--epochs", "1"], cleanPodPolicy=policy))
    for policy, roles in left.items():
        name = policy.lower()
        assert trainings.wait(name)["phase"] == "Succeeded"
        wait_for(partial(has, trainings, name, roles), f"pods of {roles or 'nobody'}")


def has(trainings: Trainings, name: str, roles: set[str]) -> bool:
    return {p["metadata"]["labels"]["paceline.dev/role"] for p in trainings.pods(name)} == roles


@pytest.mark.parametrize(("name", "least"), [("digits-async", 0.9), ("digits-allreduce", 0.97)])
def test_asynchronous_and_all_reduce_learn_digits(trainings: Trainings, name: str, least: float) -> None:
    trainings.apply(example(name))
    status = trainings.wait(name)
    assert status["phase"] == "Succeeded", status
    assert status["reported"]["accuracy"] >= least
    assert status["restarts"] == 0


def test_language_model_matches_the_local_runner(trainings: Trainings) -> None:
    manifest = example("language")
    container_of(manifest)["command"] += ["--steps", "10", "--save", "weights.safetensors"]
    trainings.apply(manifest)
    status = trainings.wait("language")
    assert status["phase"] == "Succeeded", status
    match = re.search(r"SHA-256 ([0-9a-f]{64})", trainings.kubectl("logs", "language-worker-0"))
    assert match is not None
    assert match[1] in run_in_a_pod(trainings, manifest), "its text is the standard library of the image's Python"


def test_word_vectors_train_with_tables_on_two_servers(trainings: Trainings) -> None:
    manifest = example("word-vectors")
    del manifest["spec"]["checkpoint"], manifest["spec"]["parameterServer"]["template"]  # They need a volume.
    manifest["spec"]["workers"]["replicas"] = 1
    container_of(manifest)["command"] += ["--steps", "30"]
    trainings.apply(manifest)
    status = trainings.wait("word-vectors")
    assert status["phase"] == "Succeeded", status
    assert (status["step"], status["restarts"]) == (30, 0)
    log = trainings.kubectl("logs", "word-vectors-worker-0")
    first, last = (float(loss) for loss in re.findall(r"step \d+: loss ([\d.]+)", log))
    assert last < first
    assert re.search(r"nearest to socket: \w+(, \w+){4}", log), log


def run_in_a_pod(trainings: Trainings, manifest: dict[str, Any]) -> str:
    """Return the output of `paceline run` in a pod of the same image."""
    trainings.kubectl("create", "configmap", "manifest", f"--from-literal=local.yaml={yaml.safe_dump(manifest)}")
    container = {
        "name": "run",
        "image": IMAGE,
        "command": ["paceline", "run", "/manifest/local.yaml"],
        "volumeMounts": [{"name": "manifest", "mountPath": "/manifest"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "manifest", "configMap": {"name": "manifest"}}],
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
    }
    trainings.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "local"}, "spec": spec})
    trainings.kubectl("wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/local", "--timeout=600s", limit=630)
    return trainings.kubectl("logs", "local")


def delete(trainings: Trainings, pod: str) -> None:
    trainings.kubectl("delete", "pod", pod, "--wait=false")


@pytest.mark.parametrize(("take", "reason"), [(delete, "PodDeleted"), (evict, "Evicted")])
def test_removed_asynchronous_worker_is_replaced_alone(
    trainings: Trainings, take: Callable[[Trainings, str], None], reason: str
) -> None:
    command = ["python", "-c", paced(0.1), "--epochs", "6", "--lr", "0.02"]
    manifest = training("replace", command, workers=3, strategy="Asynchronous")
    trainings.apply(manifest)
    wait_for(lambda: trainings.status("replace").get("step"), "the first steps")
    before = {p["metadata"]["name"]: p["metadata"]["uid"] for p in trainings.pods("replace")}
    take(trainings, "replace-worker-1")
    status = trainings.wait("replace")
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (0, 0)
    assert [(f["replica"], f["reason"]) for f in status["failures"]] == [("worker-1", reason)]
    after = {p["metadata"]["name"]: p["metadata"]["uid"] for p in trainings.pods("replace", "worker")}
    assert {n for n, uid in after.items() if before[n] != uid} == {"replace-worker-1"}


@pytest.mark.timeout(900 + 3 * STORM_SECONDS)
def test_local_steps_survive_random_pod_deletions(trainings: Trainings) -> None:
    """At most two of the four workers are away at a time, so updates never stop."""
    seed = chosen_seed()
    print(f"PACELINE_SEED={seed}")
    rng = random.Random(seed)
    manifest = training("storm", ["python", "-c", paced(), "--epochs", "2000"], workers=4, strategy="LocalSteps")
    updates = 2 * STORM_SECONDS  # of 0.6 s at least
    manifest["spec"]["parameterServer"]["localSteps"] = {"steps": 20, "quorum": 1, "updates": updates}
    trainings.apply(manifest)
    wait_for(lambda: trainings.status("storm").get("step", 0) > 20, "the first updates")
    until, deleted, longest, away = time.monotonic() + STORM_SECONDS, 0, 0.0, dict[int, int]()
    while time.monotonic() < until or deleted < 2:
        response, at = trainings.live_status("storm-ps-0"), time.monotonic()
        steps, before = {entry["worker"]: entry["step"] for entry in response["workers"]}, response["version"]
        away = {w: left for w, left in away.items() if not 0 < steps[w] < left}  # else another trains in its place
        if len(away) < 2:
            worker = rng.choice([w for w in steps if w not in away])
            trainings.kubectl("delete", "pod", f"storm-worker-{worker}", "--wait=false", "--ignore-not-found")
            away[worker], deleted = steps[worker], deleted + 1
        wait_for(lambda: trainings.updates("storm-ps-0") > before, "an update")  # noqa: B023 - of this round
        longest = max(longest, time.monotonic() - at)
    status = trainings.wait("storm", 600 + 2 * STORM_SECONDS)
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (0, 0)
    print(f"{deleted} pods were deleted; the longest wait for an update was {longest:.1f} s")
    assert deleted >= 2


@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_deleted_synchronous_worker_restarts_the_training(trainings: Trainings, strategy: str) -> None:
    trainings.apply(training("restart", ["python", "-c", paced(0.1), "--epochs", "3"], workers=2, strategy=strategy))
    wait_for(lambda: trainings.status("restart").get("reason") == "Training", "training")
    trainings.kubectl("delete", "pod", "restart-worker-1", "--wait=false")
    trainings.until("restart", attempt=1)
    status = trainings.wait("restart")
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["restarts"]) == (1, 0), "what the cluster does is not counted"


@pytest.mark.exclusive
def test_operator_restart_does_not_disturb_a_training(trainings: Trainings) -> None:
    trainings.apply(training("steady", [*DIGITS, "--epochs", "6"], workers=2))
    wait_for(lambda: len(trainings.pods("steady")) == 3, "the pods")
    before = {p["metadata"]["uid"] for p in trainings.pods("steady", "worker")}
    kubectl("delete", "pod", "-n", SYSTEM, "-l", "app.kubernetes.io/name=paceline-operator")
    status = trainings.wait("steady")
    assert status["phase"] == "Succeeded", status
    assert (status["attempt"], status["failures"]) == (0, [])
    assert {p["metadata"]["uid"] for p in trainings.pods("steady", "worker")} == before
    documented(trainings, "steady")
