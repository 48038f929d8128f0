"""Gangs: each scheduler's real CRD accepts the operator's PodGroup, and a real scheduler honours it."""

import json

import pytest

from tests.cluster.conftest import OWN_ONLY, training, wait_for
from tests.support import schedulers
from tests.support.cluster_trouble import suspend

pytestmark = [pytest.mark.slow, OWN_ONLY]


@pytest.mark.parametrize(
    ("gang", "scheduler_name", "spec"),
    [
        ({"scheduler": "Volcano", "queue": "research"}, "volcano", {"minMember": 3, "queue": "research"}),
        ({"scheduler": "Coscheduling"}, "scheduler-plugins-scheduler", {"minMember": 3}),
        ({"scheduler": "KAI"}, "kai-scheduler", {"minMember": 3, "queue": "default-queue"}),
    ],
    ids=["Volcano", "Coscheduling", "KAI"],
)
def test_pod_group_is_created_and_deleted_on_suspend(trainings, gang, scheduler_name, spec):
    resource = schedulers.install_pod_groups(gang["scheduler"])

    def groups():
        return json.loads(trainings.kubectl("get", resource, "-o", "json"))["items"]

    manifest = training("gang", ["sleep", "300"], workers=2)
    manifest["spec"]["gang"] = gang
    trainings.apply(manifest)
    wait_for(lambda: len(trainings.pods("gang")) == 3, "its pods")
    (group,) = groups()
    assert group["spec"].items() >= spec.items()
    for pod in trainings.pods("gang"):
        assert pod["spec"]["schedulerName"] == scheduler_name
        assert group["metadata"]["name"] in (pod["metadata"]["labels"] | pod["metadata"]["annotations"]).values()
    suspend(trainings, "gang", True)
    wait_for(lambda: not groups(), "its PodGroup to be deleted")


def test_missing_gang_scheduler_is_reported(trainings):
    manifest = training("gang", ["sleep", "300"])
    manifest["spec"]["gang"] = {"scheduler": "Kubernetes"}
    trainings.apply(manifest)
    assert "use Kubernetes 1.36 or later" in trainings.until("gang", reason="GangUnavailable")["message"]
    suspend(trainings, "gang", True)
    trainings.until("gang", reason="Suspended")
    assert trainings.pods("gang") == []


@pytest.mark.timeout(1800)
def test_two_gangs_needing_all_gpus_run_in_turn(trainings, tmp_path):
    gpu = "gang.example/gpu"
    with schedulers.coscheduler(tmp_path):
        for name in ("first", "second"):
            manifest = schedulers.needs_gpus(name, gpu)
            manifest["spec"]["gang"] = {"scheduler": "Coscheduling"}
            trainings.apply(manifest)
        with schedulers.gpus(gpu, 1):  # Without a gang, one worker would take it.
            wait_for(lambda: "Insufficient" in trainings.status("first").get("message", ""), "the scheduler's verdict")
            assert [pod["spec"].get("nodeName") for pod in trainings.pods("first", "worker")] == [None, None]
        with schedulers.gpus(gpu, 2):
            schedulers.check_ran_in_turn(trainings, ["first", "second"])
