"""Failures on a real cluster produce a status that says what happened and what to do.

Each message is in expected_output.txt, word for word except for names and numbers.
"""

import json
import re

import pytest

from tests.cluster.conftest import (
    IMAGE,
    ROOT,
    Trainings,
    advertised_gpus,
    container_of,
    linear,
    training,
    wait_for,
)
from tests.support.cluster_trouble import documented, suspend

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
DIGITS = ["python", "-m", "paceline.examples.digits"]
SLEEP = ["sleep", "3600"]


def test_crashing_script_fails_after_backoff_limit(trainings: Trainings) -> None:
    script = "raise ValueError('no such data set: imagenet')"
    trainings.apply(training("broken", ["python", "-c", script], backoffLimit=1))
    status = trainings.wait("broken")
    assert (status["phase"], status["reason"], status["restarts"]) == ("Failed", "ExitCode", 2)
    documented(trainings, "broken")
    assert "no such data set" in trainings.kubectl("logs", "broken-worker-0"), "the failed pod stays"
    assert "BackoffLimit" in trainings.kubectl("describe", "dt", "broken").replace("backoffLimit", "BackoffLimit")


def test_script_exception_appears_in_the_status(trainings: Trainings) -> None:
    script = (
        "import torch, paceline; m = torch.nn.Linear(2, 2); o = torch.optim.SGD(m.parameters(), lr=1.0)\n"
        "m, o = paceline.distribute(m, o)\nraise RuntimeError('loss is nan')"
    )
    trainings.apply(training("nan", ["python", "-c", script], workers=2, backoffLimit=0))
    status = trainings.wait("nan")
    assert (status["phase"], status["reason"]) == ("Failed", "ScriptFailed")
    assert "RuntimeError: loss is nan" in status["message"]
    documented(trainings, "nan")


def test_script_succeeds_on_the_third_attempt(trainings: Trainings) -> None:
    manifest = training("third", ["sh", "-c", f'test "$ATTEMPT" = 2 && exec {" ".join(DIGITS)} --epochs 1; exit 7'])
    label = {"fieldRef": {"fieldPath": "metadata.labels['paceline.dev/attempt']"}}
    container_of(manifest)["env"] = [{"name": "ATTEMPT", "valueFrom": label}]
    holds = {"name": "holds", "image": IMAGE, "env": container_of(manifest)["env"]}  # the first restart, to be read
    holds["command"] = ["sh", "-c", 'test "$ATTEMPT" != 0 || exec sleep 300']  # as process 1 it ignores SIGTERM
    pod = manifest["spec"]["workers"]["template"]["spec"]
    pod |= {"containers": [*pod["containers"], holds], "terminationGracePeriodSeconds": 300}
    trainings.apply(manifest)
    trainings.until("third", phase="Restarting")
    documented(trainings, "third")
    trainings.kubectl("delete", "pod", "third-worker-0", "--grace-period=1", "--wait=false")
    status = trainings.wait("third")
    assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 2, 2)
    documented(trainings, "third")


def test_missing_image_is_reported(trainings: Trainings) -> None:
    manifest = training("image", DIGITS)
    container_of(manifest)["image"] = "127.0.0.1:1/team/missing:1"  # refused at once, in the same words everywhere
    trainings.apply(manifest)
    both = "ps-0, worker-0: Back-off pulling image"  # between two tries, which is most of the time
    wait_for(lambda: trainings.status("image").get("message", "").startswith(both), "the reason")
    documented(trainings, "image")


def test_unschedulable_pod_is_reported(trainings: Trainings) -> None:
    manifest = training("large", DIGITS, workers=2)
    container_of(manifest)["resources"] = {"requests": {"cpu": "500"}}
    trainings.apply(manifest)
    status = trainings.until("large", reason="Unschedulable")
    assert "Insufficient cpu" in status["message"]
    documented(trainings, "large")


def test_missing_volume_is_reported(trainings: Trainings) -> None:
    manifest = training("volume", DIGITS)
    container_of(manifest)["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    manifest["spec"]["workers"]["template"]["spec"]["volumes"] = [{"name": "data", "configMap": {"name": "missing"}}]
    trainings.apply(manifest)
    status = trainings.until("volume", reason="FailedMount")
    assert 'configmap "missing" not found' in status["message"]
    documented(trainings, "volume")


def test_failing_init_container_fails_the_training(trainings: Trainings) -> None:
    manifest = training("fetch", DIGITS, backoffLimit=0)
    fetch = {"name": "fetch", "image": IMAGE, "command": ["sh", "-c", "exit 3"]}
    manifest["spec"]["workers"]["template"]["spec"]["initContainers"] = [fetch]
    trainings.apply(manifest)
    status = trainings.wait("fetch")
    assert (status["phase"], status["reason"]) == ("Failed", "InitContainerFailed")
    documented(trainings, "fetch")


def test_running_sidecar_does_not_block_success(trainings: Trainings) -> None:
    manifest = training("sidecar", [*DIGITS, "--epochs", "1"], workers=2)
    pod = manifest["spec"]["workers"]["template"]["spec"]
    pod["containers"].append({"name": "proxy", "image": IMAGE, "command": SLEEP})
    pod["terminationGracePeriodSeconds"] = 1
    trainings.apply(manifest)
    assert trainings.wait("sidecar")["phase"] == "Succeeded"
    wait_for(lambda: not trainings.pods("sidecar"), "the pods, which still run, to be removed")
    assert trainings.status("sidecar")["workers"]["summary"] == "2/2"


def test_taken_service_name_is_reported_until_freed(trainings: Trainings) -> None:
    trainings.kubectl("create", "service", "clusterip", "taken", "--tcp=80")
    trainings.apply(training("taken", SLEEP))
    trainings.until("taken", reason="NameTaken")
    documented(trainings, "taken")
    header, row = trainings.kubectl("get", "dt", "taken").splitlines()
    page = (ROOT / "docs/kubernetes.md").read_text()
    assert header.split() == re.search(r"^NAME .*$", page, re.MULTILINE)[0].split()  # type: ignore[index]
    assert row.split()[:4] == ["taken", "Synchronous", "Pending", "0/1"]
    assert "NameTaken" in row
    service = json.loads(trainings.kubectl("get", "service", "taken", "-o", "json"))
    assert "ownerReferences" not in service["metadata"]
    trainings.kubectl("delete", "service", "taken")
    wait_for(lambda: trainings.pods("taken"), "the pods")


def test_out_of_memory_worker_is_reported(trainings: Trainings) -> None:
    manifest = training("memory", ["python", "-c", "x = b'1' * (1 << 30)"], backoffLimit=0)
    container_of(manifest)["resources"] = {"limits": {"memory": "64Mi"}}
    trainings.apply(manifest)
    status = trainings.wait("memory")
    assert (status["phase"], status["reason"]) == ("Failed", "OutOfMemory")
    documented(trainings, "memory")


def test_missing_program_is_reported(trainings: Trainings) -> None:
    trainings.apply(training("typo", ["pyhton", "train.py"], backoffLimit=0))
    status = trainings.wait("typo")
    assert (status["phase"], status["reason"]) == ("Failed", "ExitCode")
    assert "exit code 127" in status["message"]
    assert "cannot run pyhton" in trainings.kubectl("logs", "typo-worker-0")
    documented(trainings, "typo")


def test_script_that_never_joins_fails_the_training(trainings: Trainings) -> None:
    trainings.apply(training("alone", ["true"]))
    status = trainings.wait("alone")
    assert (status["phase"], status["reason"]) == ("Failed", "NeverJoined")
    documented(trainings, "alone")


def test_exceeded_deadline_fails_the_training(trainings: Trainings) -> None:
    trainings.apply(training("late", SLEEP, activeDeadlineSeconds=5))
    status = trainings.wait("late")
    assert (status["phase"], status["reason"]) == ("Failed", "DeadlineExceeded")
    wait_for(lambda: not trainings.pods("late"), "the running pods to be removed")
    wait_for(lambda: trainings.status("late")["workers"]["summary"] == "0/1", "the worker not to be counted")
    documented(trainings, "late")


def test_suspend_deletes_pods_and_resume_recreates_them(trainings: Trainings) -> None:
    trainings.apply(training("pause", [*DIGITS, "--epochs", "2"], suspend=True))
    trainings.until("pause", phase="Suspended")
    documented(trainings, "pause")
    assert trainings.pods("pause") == []
    suspend(trainings, "pause", False)
    wait_for(lambda: trainings.pods("pause"), "pods")
    suspend(trainings, "pause", True)
    wait_for(lambda: not trainings.pods("pause"), "the pods to go")
    suspend(trainings, "pause", False)
    assert trainings.wait("pause")["phase"] == "Succeeded"


def test_finished_training_is_deleted_after_its_ttl(trainings: Trainings) -> None:
    trainings.apply(training("short", ["python", "-c", linear(steps=89)], ttlSecondsAfterFinished=3600))
    trainings.wait("short")
    documented(trainings, "short")
    patch = json.dumps({"spec": {"runPolicy": {"ttlSecondsAfterFinished": 10}}})
    trainings.kubectl("patch", "dt", "short", "--type=merge", "-p", patch)
    wait_for(lambda: "not found" in trainings.kubectl("get", "dt", "short", check=False), "its deletion")
    wait_for(lambda: not trainings.pods("short"), "its pods to go")


def test_deadline_can_be_added_to_a_running_training(trainings: Trainings) -> None:
    trainings.apply(training("soon", SLEEP, strategy="AllReduce"))
    wait_for(lambda: trainings.pods("soon"), "pods")
    trainings.kubectl("patch", "dt", "soon", "--type=merge", "-p", '{"spec":{"runPolicy":{"activeDeadlineSeconds":1}}}')
    assert trainings.wait("soon")["reason"] == "DeadlineExceeded"


def test_training_managed_by_another_controller_is_ignored(trainings: Trainings) -> None:
    trainings.apply(training("other", SLEEP, managedBy="example.com/queue"))
    trainings.apply(training("ours", SLEEP, strategy="AllReduce"))
    wait_for(lambda: trainings.pods("ours"), "the pods of one that is its own")
    assert trainings.status("other") == {}
    assert trainings.pods("other") == []


def test_errors_found_after_admission_appear_in_the_status(trainings: Trainings) -> None:
    manifest = training("quantity", SLEEP)
    container_of(manifest)["resources"] = {"limits": {"memory": "4GB"}}
    trainings.apply(manifest)
    status = trainings.wait("quantity")
    assert status["reason"] == "InvalidSpec"
    documented(trainings, "quantity")
    manifest = training("bad-pod", SLEEP)
    manifest["spec"]["workers"]["template"]["spec"]["priorityClassName"] = "no-such-class"
    trainings.apply(manifest)
    wait_for(lambda: trainings.status("bad-pod").get("reason") in ("PodRefused", "InvalidSpec"), "a condition")
    assert "no-such-class" in trainings.status("bad-pod")["message"]
    documented(trainings, "bad-pod")
    manifest = training("newer", SLEEP)
    manifest["spec"]["workers"]["template"]["spec"]["evictionResponders"] = [
        {"name": "example.com/it", "priority": 1}
    ]  # 1.37
    trainings.apply(manifest)
    assert 'unknown field "spec.evictionResponders"' in trainings.wait("newer")["message"]
    wait_for(lambda: not trainings.pods("newer"), "the pods that could be made to be removed")


def test_gpu_pods_are_scheduled_and_get_one_rank_per_gpu(trainings: Trainings) -> None:
    with advertised_gpus(8):
        manifest = training("gpus", SLEEP, workers=9)
        container_of(manifest)["resources"] = {"limits": {"nvidia.com/gpu": 1}}
        trainings.apply(manifest)
        only_one = re.compile(r"^worker-\d: .*Insufficient nvidia.com/gpu")
        only_one_waits = lambda: only_one.search(trainings.status("gpus").get("message", ""))  # noqa: E731
        wait_for(only_one_waits, "the ninth alone to wait")
        wait_for(lambda: trainings.status("gpus")["workers"]["summary"] == "8/9", "the others to run")
        documented(trainings, "gpus")
        trainings.kubectl("delete", "dt", "gpus", "--cascade=foreground")
        check = 'echo "ranks $PACELINE_ORDINAL $LOCAL_RANK $CUDA_VISIBLE_DEVICES"'
        manifest = training("pairs", ["sh", "-c", check], workers=2)
        container_of(manifest)["resources"] = {"limits": {"nvidia.com/gpu": 2}}
        trainings.apply(manifest)
        trainings.wait("pairs")
        lines = trainings.kubectl("logs", "pairs-worker-1").splitlines()
        assert sorted(line for line in lines if "ranks" in line) == ["ranks 2 0 0", "ranks 3 0 1"]
