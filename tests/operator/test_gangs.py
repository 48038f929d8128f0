"""PodGroups over a training's life. tests/cluster has the schedulers' own CRDs and a real scheduler."""

import kubernetes_validate
import pytest

from paceline_core.lifecycle.launch import Role
from paceline_core.manifest import quantity
from paceline_core.spec import TrainingSpec
from paceline_operator.scheduling.gangs import SCHEDULERS
from paceline_operator.scheduling.gangs.interface import GangGroup
from tests.operator.api import Operator, finished, run, running
from tests.operator.builders import a_spec, a_subject, built_pod


@pytest.mark.parametrize(
    ("version", "api_version"), [*zip(("1.37", "1.36"), SCHEDULERS["Kubernetes"].api_versions, strict=True)]
)
def test_native_pod_group_matches_its_openapi_schema(version, api_version):
    scheduler = SCHEDULERS["Kubernetes"]
    group = GangGroup("digits-1", size=3, queue=None, priority_class="high")
    item = {
        "apiVersion": api_version,
        "kind": "PodGroup",
        "metadata": {"name": group.name},
        "spec": scheduler.spec(group),
    }
    pod = scheduler.placement(group).added_to(built_pod(a_subject(), Role.WORKER, 0, 0, 0))
    assert pod["spec"]["schedulingGroup"] == {"podGroupName": group.name}
    assert pod["spec"]["priorityClassName"] == "high"
    for each in (item, pod):
        kubernetes_validate.validate(each, version, strict=True)


def test_pod_group_is_replaced_on_restart_and_deleted_at_end():
    async def test(api, client):
        api.create(gang={"scheduler": "Volcano"})
        operator = Operator(client)
        await running(api, operator)
        (first,) = api.others["podgroups"]
        api.end("digits-worker-0", code=1)
        await operator.reconcile()
        (second,) = api.others["podgroups"]
        assert second != first
        assert {pod["metadata"]["annotations"]["scheduling.k8s.io/group-name"] for pod in api.pods.values()} == {second}
        api.start()
        await finished(api, operator)
        assert (api.status()["phase"], api.others["podgroups"]) == ("Succeeded", {})

    run(test)


@pytest.mark.parametrize("finished", [False, True])
def test_replacement_does_not_wait_for_finished_gang_members(finished):
    placement = SCHEDULERS["Coscheduling"].placement(
        GangGroup("digits-1", 3, None, None, has_finished_members=finished)
    )
    assert list(placement.labels.values()) == ([] if finished else ["digits-1"])


def test_kai_keeps_the_templates_queue_and_evicts_no_survivors():
    group = GangGroup("digits-1", 3, None, None, labels={"kai.scheduler/queue": "team-a"})
    spec = SCHEDULERS["KAI"].spec(group)
    assert (spec["queue"], spec["stalenessGracePeriod"]) == ("team-a", "-1s")
    assert SCHEDULERS["KAI"].placement(group).labels == group.labels


def test_volcano_gets_the_sum_of_the_requests():
    worker = {"containers": [{"resources": {"limits": {"nvidia.com/gpu": 2, "cpu": 4}, "requests": {"cpu": "1"}}}]}
    server = {"containers": [{"resources": {"requests": {"cpu": "100m", "memory": "1Ki"}}}]}
    group = GangGroup("digits-1", 4, None, None, requests=quantity.total_requests([(worker, 3), (server, 1)]))
    assert SCHEDULERS["Volcano"].spec(group)["minResources"] == {
        "nvidia.com/gpu": "6",
        "cpu": "3100m",
        "memory": "1024",
    }


def test_template_scheduler_name_overrides_gang_default():
    spec = a_spec()
    spec["workers"]["template"]["spec"]["schedulerName"] = "default-scheduler"
    placement = SCHEDULERS["Coscheduling"].placement(GangGroup("digits-1", 3, None, None))
    assert (
        placement.added_to(built_pod(a_subject(spec), Role.WORKER, 0, 0, 0))["spec"]["schedulerName"]
        == "default-scheduler"
    )


def test_queue_is_rejected_for_scheduler_without_queues():
    with pytest.raises(ValueError, match="`queue` applies only to Volcano and KAI"):
        TrainingSpec.model_validate(a_spec(gang={"scheduler": "Coscheduling", "queue": "a"}))
