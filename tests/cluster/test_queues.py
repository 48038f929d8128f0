"""Trainings in the queues of real Kueue, with its webhooks and its pod integration turned on.

Compiling Kueue takes 10 CPU minutes, so only the sweep runs these. CI has test_workloads.py instead.
"""

import json

import pytest

from tests.cluster.conftest import (
    IMAGE,
    OWN_ONLY,
    checkpoint_volume,
    container_of,
    kubectl,
    linear,
    temporary_namespace,
    training,
    wait_for,
)
from tests.support import schedulers
from tests.support.cluster_checkpoints import NAME, a_training, saved, sha, undisturbed
from tests.support.cluster_trouble import suspend
from tests.support.queues import NODE, PRIORITY, QUEUE, TOLERATION, holds, queued, workloads
from tests.support.schedulers import apply, kueue_object

pytestmark = [
    pytest.mark.slow,
    pytest.mark.sweep,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("kueue"),
    OWN_ONLY,
]


@pytest.fixture(scope="module", autouse=True)
def kueue(cluster):
    with schedulers.kueue():
        yield


def share(teams, quota, **flavor):
    """Give the teams one ClusterQueue. Kueue would also queue single pods in a LocalQueue named default."""
    name = teams[0].namespace
    quota = {"cpu": "100", "memory": "1Ti"} | quota
    resources = [{"name": resource, "nominalQuota": amount} for resource, amount in quota.items()]
    spec = {
        "namespaceSelector": {},
        "preemption": {"withinClusterQueue": "LowerPriority"},
        "resourceGroups": [{"coveredResources": [*quota], "flavors": [{"name": name, "resources": resources}]}],
    }
    apply(kueue_object("ResourceFlavor", name, spec=flavor), kueue_object("ClusterQueue", name, spec=spec))
    for team in teams:
        kubectl("label", "namespace", team.namespace, f"{schedulers.MANAGED}=true")
        team.apply(kueue_object("LocalQueue", "default", spec={"clusterQueue": name}))


def test_preempted_training_resumes_to_the_same_weights(trainings, tmp_path):
    with temporary_namespace("other-team") as others, checkpoint_volume(trainings):
        share([trainings, others], {"pods": "3"}, nodeLabels=NODE, tolerations=[TOLERATION])
        apply(kueue_object("WorkloadPriorityClass", "urgent", value=100))
        manifest = queued(a_training(epochs=6, steps=100_000, resume="Never"))
        manifest["spec"]["runPolicy"] = {"backoffLimit": 0}
        container_of(manifest)["resources"] = {"requests": {"cpu": 0.01}}
        trainings.apply(manifest)
        wait_for(lambda: trainings.status(NAME).get("reason") == "Training", "the first steps")
        script = ["python", "-c", linear(steps=10)]
        others.apply(queued(training("urgent", script, strategy="AllReduce"), **{PRIORITY: "urgent"}))

        assert trainings.until(NAME, phase="Suspended")["reason"] == "Preempted"
        wait_for(lambda: others.pods("urgent"), "the urgent training's pods")
        assert trainings.pods(NAME) == []
        assert others.wait("urgent")["phase"] == "Succeeded"

        wait_for(lambda: holds(trainings, "PodsReady"), "the preempted training to run again")
        for pod in trainings.pods(NAME):
            assert pod["spec"]["nodeSelector"] == NODE
            assert TOLERATION in pod["spec"]["tolerations"]
        status = trainings.wait(NAME)
        assert (status["phase"], status["attempt"], status["restarts"]) == ("Succeeded", 1, 0), status
        assert 0 < status["checkpoint"]["resumedFrom"] <= saved(trainings)
        assert sha(trainings) == undisturbed(manifest, tmp_path)
        assert wait_for(lambda: holds(trainings, "Finished"), "its quota to be freed") == "Succeeded"
        assert [workload["metadata"]["name"] for workload in workloads(trainings)] == [status["workload"]]


def test_wrong_image_is_corrected_in_a_queue(trainings):
    share([trainings], {"pods": "3"})
    manifest = queued(training("typo", ["python", "-c", linear(5)], backoffLimit=0))
    container_of(manifest).update(image="localhost/missing:1", imagePullPolicy="Never")
    trainings.apply(manifest)
    trainings.until("typo", reason="ErrImageNeverPull")
    container_of(manifest)["image"] = IMAGE
    trainings.apply(manifest)
    assert trainings.wait("typo")["phase"] == "Succeeded"


def test_next_training_waits_for_the_pods_of_a_deleted_one(trainings):
    share([trainings], {"pods": "3"})
    trainings.apply(queued(training("first", ["sleep", "300"], workers=2, strategy="AllReduce")))
    wait_for(lambda: len(trainings.pods("first")) == 3, "the first training's pods")
    trainings.kubectl("patch", "pod", "first-worker-0", "-p", '{"metadata": {"finalizers": ["example.com/slow"]}}')
    trainings.kubectl("delete", "dt/first")
    wait_for(lambda: len(trainings.pods("first")) == 1, "its other pods to go")

    trainings.apply(queued(training("next", ["python", "-c", linear(5)], workers=2, strategy="AllReduce")))
    wait_for(lambda: "insufficient unused quota" in trainings.status("next").get("message", ""), "Kueue's answer")
    trainings.kubectl("patch", "pod", "first-worker-0", "-p", '{"metadata": {"finalizers": null}}')
    assert trainings.wait("next")["phase"] == "Succeeded"


def test_two_trainings_needing_all_gpus_run_in_turn(trainings):
    gpu = "queued.example/gpu"
    apply(kueue_object("Topology", "hosts", spec={"levels": [{"nodeLabel": "kubernetes.io/hostname"}]}))
    with schedulers.gpus(gpu, 2):
        share([trainings], {gpu: "2"}, nodeLabels=NODE, topologyName="hosts")
        for name in ("first", "second"):
            trainings.apply(queued(schedulers.needs_gpus(name, gpu)))
        wait_for(lambda: f"insufficient unused quota for {gpu}" in trainings.status("second").get("message", ""), "why")
        assert (trainings.status("second")["reason"], trainings.pods("second")) == ("Queued", [])
        schedulers.check_ran_in_turn(trainings, ["first", "second"])


def test_queued_training_reports_why_and_follows_its_labels(trainings):
    def says(words):
        wait_for(lambda: words in trainings.status("waits").get("message", ""), words)

    share([trainings], {"pods": "1"})
    apply({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "low"}, "value": -5})
    manifest = queued(training("waits", ["sleep", "300"]), **{PRIORITY: "misspelled"})
    # Its pods are never scheduled, so they cost no CPU.
    manifest["spec"]["workers"]["template"]["spec"] |= {"priorityClassName": "low", "schedulerName": "nobody"}
    trainings.apply(manifest)
    says("the WorkloadPriorityClass misspelled does not exist")
    trainings.kubectl("label", "dt/waits", f"{PRIORITY}-", f"{QUEUE}=missing", "--overwrite")
    says("LocalQueue missing doesn't exist")
    trainings.kubectl("label", "dt/waits", f"{QUEUE}=default", "--overwrite")
    says("insufficient quota for pods")
    assert [workload["spec"]["priority"] for workload in workloads(trainings)] == [-5]

    suspend(trainings, "waits", True)
    wait_for(lambda: not workloads(trainings), "it to leave the queue")
    template = {"workers": {"template": {"spec": {"nodeSelector": NODE}}}}
    trainings.kubectl("patch", "dt/waits", "--type=merge", "-p", json.dumps({"spec": template}))
    suspend(trainings, "waits", False)
    (workload,) = wait_for(lambda: workloads(trainings), "it to queue again")
    assert workload["spec"]["podSets"][1]["template"]["spec"]["nodeSelector"] == NODE
    assert trainings.pods("waits") == []
