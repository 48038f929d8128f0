"""Admission and preemption against Kueue's real CRDs. The test writes the status that Kueue's controller would."""

import json
from datetime import UTC, datetime

import pytest

from tests.cluster.conftest import OWN_ONLY, checkpoint_volume, training, wait_for
from tests.support.cluster_checkpoints import NAME, a_training, saved, sha, undisturbed
from tests.support.cluster_trouble import suspend
from tests.support.queues import NODE, PRIORITY, TOLERATION, holds, queued, workloads
from tests.support.schedulers import apply, install_kueue_definitions, kueue_object

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), pytest.mark.xdist_group("kueue"), OWN_ONLY]
FLAVOR = "reserved"


@pytest.fixture(scope="module", autouse=True)
def definitions(cluster):
    install_kueue_definitions()


def set_status(team, conditions, **fields):
    """Set conditions of the team's only Workload, each given as its status and reason, and keep the others."""
    (workload,) = workloads(team)
    now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    changed = [
        {"type": kind, "status": str(status), "reason": reason, "message": reason, "lastTransitionTime": now}
        for kind, (status, reason) in conditions.items()
    ]
    kept = [each for each in workload.get("status", {}).get("conditions", ()) if each["type"] not in conditions]
    patch = json.dumps({"status": {"conditions": kept + changed, **fields}})
    team.kubectl("patch", "workload", workload["metadata"]["name"], "--subresource=status", "--type=merge", "-p", patch)


def admit(team):
    (workload,) = workloads(team)
    assignments = [
        {"name": pod_set["name"], "count": pod_set["count"], "flavors": {"pods": FLAVOR}}
        for pod_set in workload["spec"]["podSets"]
    ]
    conditions = {
        "QuotaReserved": (True, "QuotaReserved"),
        "Admitted": (True, "Admitted"),
        "Evicted": (False, "QuotaReserved"),
    }
    set_status(team, conditions, admission={"clusterQueue": "team", "podSetAssignments": assignments})


def test_admitted_and_then_preempted_training_resumes_to_the_same_weights(trainings, tmp_path):
    apply(
        kueue_object("ResourceFlavor", FLAVOR, spec={"nodeLabels": NODE, "tolerations": [TOLERATION]}),
        kueue_object("WorkloadPriorityClass", "batch", value=7),
    )
    manifest = queued(a_training(epochs=6, steps=100_000, resume="Never"), **{PRIORITY: "batch"})
    manifest["spec"]["runPolicy"] = {"backoffLimit": 0}
    with checkpoint_volume(trainings):
        trainings.apply(manifest)
        (workload,) = wait_for(lambda: workloads(trainings), "its Workload")
        assert (workload["spec"]["queueName"], workload["spec"]["priority"]) == ("default", 7)
        assert [(each["name"], each["count"]) for each in workload["spec"]["podSets"]] == [("ps", 1), ("worker", 2)]
        trainings.until(NAME, reason="Queued")
        assert trainings.pods(NAME) == []

        admit(trainings)
        trainings.until(NAME, reason="Training")
        wait_for(lambda: holds(trainings, "PodsReady"), "the operator to report its pods")
        for pod in trainings.pods(NAME):
            assert pod["spec"]["nodeSelector"] == NODE
            assert TOLERATION in pod["spec"]["tolerations"]

        set_status(trainings, {"Evicted": (True, "Preempted")})
        assert trainings.until(NAME, phase="Suspended")["reason"] == "Preempted"
        wait_for(lambda: not holds(trainings, "QuotaReserved"), "its quota to be freed")
        assert trainings.pods(NAME) == []
        assert "admission" not in workloads(trainings)[0]["status"]
        assert holds(trainings, "Requeued") == "Preempted"

        admit(trainings)
        status = trainings.wait(NAME)
        assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 1, 0), status
        assert 0 < status["checkpoint"]["resumedFrom"] <= saved(trainings)
        assert sha(trainings) == undisturbed(manifest, tmp_path)
        assert wait_for(lambda: holds(trainings, "Finished"), "its Workload to finish") == "Succeeded"


def test_corrected_training_is_admitted_again_and_keeps_its_quota_until_its_pods_are_gone(trainings):
    apply(kueue_object("ResourceFlavor", FLAVOR, spec={"nodeLabels": NODE, "tolerations": [TOLERATION]}))
    manifest = queued(training("typo", ["sleep", "300"], workers=2, strategy="AllReduce"))
    placement = manifest["spec"]["workers"]["template"]["spec"]
    for scheduler in ("mistyped", "absent"):  # No pod ever starts, which keeps this test cheap.
        placement["schedulerName"] = scheduler
        before = [workload["metadata"]["uid"] for workload in workloads(trainings)]
        trainings.apply(manifest)
        wait_for(lambda old=before: any(w["metadata"]["uid"] not in old for w in workloads(trainings)), "a Workload")
        assert trainings.pods("typo") == []
        admit(trainings)
        wait_for(lambda: len(trainings.pods("typo", "worker")) == 2, "its pods")

    trainings.kubectl("patch", "pod", "typo-worker-0", "-p", '{"metadata": {"finalizers": ["example.com/slow"]}}')
    trainings.kubectl("delete", "dt/typo")
    wait_for(lambda: len(trainings.pods("typo")) == 1, "the other pods to go")
    assert holds(trainings, "QuotaReserved")
    trainings.kubectl("patch", "pod", "typo-worker-0", "-p", '{"metadata": {"finalizers": null}}')
    wait_for(lambda: not workloads(trainings) and not trainings.pods("typo"), "the Workload to go with the last pod")


def test_workload_has_the_pods_priority_and_is_deleted_on_suspend(trainings):
    apply({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "low"}, "value": -5})
    manifest = queued(training("waits", ["sleep", "300"]))
    trainings.apply(manifest)
    (workload,) = wait_for(lambda: workloads(trainings), "its Workload")
    assert workload["spec"].get("priority", 0) == 0

    suspend(trainings, "waits", True)
    wait_for(lambda: not workloads(trainings), "it to leave the queue")
    template = {"workers": {"template": {"spec": {"priorityClassName": "low"}}}}
    trainings.kubectl("patch", "dt/waits", "--type=merge", "-p", json.dumps({"spec": template}))
    suspend(trainings, "waits", False)
    (workload,) = wait_for(lambda: workloads(trainings), "it to queue again")
    assert workload["spec"]["priority"] == -5
    assert trainings.pods("waits") == []
