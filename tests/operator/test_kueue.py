"""Admission by Kueue, and the lifecycle of a training's Workload."""

from dataclasses import replace

import pytest

from paceline_core.lifecycle.launch import Role
from paceline_core.reporting.timestamps import text
from paceline_operator.decisions.decide import decide
from paceline_operator.inputs.node_records import NodeRecord
from paceline_operator.objects import owner_references
from paceline_operator.scheduling.kueue import admission, request
from paceline_operator.scheduling.kueue.admission import QueueRequest, WorkloadAction
from paceline_operator.scheduling.kueue.workload import Workload
from tests.operator.api import KEY, Operator, run, running
from tests.operator.builders import NOW, Scene, a_spec, a_subject, built_pod

LABELS = {request.QUEUE_LABEL: "team"}
REQUEST = QueueRequest("team", request.digest(a_subject(), LABELS))
ADMITTED = {"QuotaReserved": "QuotaReserved", "Admitted": "Admitted"}
PREEMPTED = ADMITTED | {"Evicted": "Preempted"}


def a_workload(conditions=None, **status):
    """Return a Workload. `conditions` has the reason of each condition that is true."""
    item = request.workload(a_subject(), {"labels": LABELS}, priority=0)
    item["metadata"] |= {"generation": 1, "uid": "of-the-workload"}
    status["conditions"] = [
        {"type": name, "status": "True", "reason": reason, "message": "why", "lastTransitionTime": text(NOW)}
        for name, reason in (conditions or {}).items()
    ]
    return Workload({**item, "status": status})


def observed(when, **spec):
    scene = Scene(a_spec(**spec))
    if when in ("running", "stopping", "ending"):
        scene.running()
    changes = {
        "new": {"start": None},
        "stopping": {"suspended": True},
        "stopped": {"suspended": True},
        "ending": {"result": "Failed"},
        "ended": {"result": "Succeeded"},
    }
    scene.state = replace(scene.state, **changes.get(when, {}))
    return scene.observed


def true_conditions(workload):
    return {c["type"]: c["reason"] for c in workload.item["status"]["conditions"] if c["status"] == "True"}


CASES = {  # training, request, its Workload's conditions -> reason for holding it, step or the conditions to store
    "new": (observed("new"), REQUEST, None, "Queued", WorkloadAction.CREATE),
    "pending": (observed("stopped"), REQUEST, {}, "Queued", None),
    "reserved only": (observed("stopped"), REQUEST, {"QuotaReserved": "QuotaReserved"}, "Queued", None),
    "admitted": (observed("stopped"), REQUEST, ADMITTED, None, None),
    "started": (observed("running"), REQUEST, ADMITTED, None, ADMITTED | {"PodsReady": "Started"}),
    "steady": (observed("running"), REQUEST, ADMITTED | {"PodsReady": "Started"}, None, None),
    "preempted": (observed("running"), REQUEST, PREEMPTED, "Preempted", None),
    "keeps quota while it saves": (observed("stopping"), REQUEST, PREEMPTED, "Preempted", None),
    "gives way": (
        observed("stopped"),
        REQUEST,
        PREEMPTED,
        "Preempted",
        {"Evicted": "Preempted", "Requeued": "Preempted"},
    ),
    "deactivated": (
        observed("stopped"),
        REQUEST,
        ADMITTED | {"Evicted": "Deactivated"},
        "Deactivated",
        {"Evicted": "Deactivated"},
    ),
    "admission taken": (observed("running"), REQUEST, {}, "Queued", None),
    "deleted": (observed("running"), REQUEST, None, "WorkloadDeleted", None),
    "no new one beside old pods": (observed("stopping"), REQUEST, None, "Queued", None),
    "scaled": (
        observed("running", workers=3),
        QueueRequest("team", "other"),
        ADMITTED | {"PodsReady": "Started"},
        "Scaling",
        None,
    ),
    "relabelled while running": (
        observed("running"),
        QueueRequest(None, "other"),
        ADMITTED | {"PodsReady": "Started"},
        None,
        None,
    ),
    "relabelled while waiting": (
        observed("stopped"),
        QueueRequest("other", "other"),
        ADMITTED,
        "Queued",
        WorkloadAction.DELETE,
    ),
    "label removed": (observed("stopped"), QueueRequest(None, "other"), {}, "Queued", WorkloadAction.DELETE),
    "left the queue": (observed("stopped"), QueueRequest(None, "other"), None, None, None),
    "suspended": (observed("stopped", runPolicy={"suspend": True}), REQUEST, ADMITTED, None, WorkloadAction.DELETE),
    "created suspended": (observed("new", runPolicy={"suspend": True}), REQUEST, None, "Queued", None),
    "keeps quota while pods end": (observed("ending"), REQUEST, ADMITTED, None, None),
    "finished": (observed("ended"), REQUEST, ADMITTED, None, ADMITTED | {"Finished": "Succeeded"}),
}


@pytest.mark.parametrize(("training", "wanted", "conditions", "reason", "step"), CASES.values(), ids=CASES)
def test_hold_reason_and_next_step_for_each_workload_state(training, wanted, conditions, reason, step):
    workload = None if conditions is None else a_workload(conditions)
    hold = admission.hold(training, wanted, workload)
    assert (hold and hold.reason) == reason
    taken = admission.next_step(training, wanted, workload)
    assert (true_conditions(taken) if isinstance(taken, Workload) else taken) == step


def test_eviction_suspends_without_counting_a_restart():
    training = observed("running")
    decision = decide(replace(training, hold=admission.hold(training, REQUEST, a_workload(PREEMPTED))))
    assert decision.state == replace(training.state, suspended=True)


def test_release_clears_admission_and_records_time_used():
    workload = a_workload(PREEMPTED, admission={"clusterQueue": "all"}, accumulatedPastExecutionTimeSeconds=5)
    status = workload.released(NOW + 60).item["status"]
    assert ("admission" in status, status["accumulatedPastExecutionTimeSeconds"]) == (False, 65)


@pytest.mark.parametrize(("minimum", "reason"), [({}, "WaitForRecovery"), ({"minReplicas": 1}, "Started")])
def test_missing_worker_unsets_pods_ready_without_min_replicas(minimum, reason):
    spec = a_spec(checkpoint={"to": "/saved", "everySteps": 1})
    spec["workers"] |= minimum
    scene = Scene(spec, joined=True).running()
    del scene.pods["worker-1"]
    workload = a_workload(ADMITTED | {"PodsReady": "Started"})
    stored = admission.next_step(scene.observed, REQUEST, workload) or workload
    assert stored.why("PodsReady").reason == reason


def test_pods_get_their_flavors_and_admission_check_updates():
    assignments = [{"name": "ps", "flavors": {"cpu": "plain"}}, {"name": "worker", "flavors": {"cpu": "a", "gpu": "a"}}]
    updates = [{"name": "worker", "annotations": {"provisioned": "1"}}, {"name": "ps", "labels": {"other": "1"}}]
    workload = a_workload(
        ADMITTED, admission={"podSetAssignments": assignments}, admissionChecks=[{"podSetUpdates": updates}]
    )
    assert workload.flavors(Role.WORKER) == ["a"]
    toleration = {"key": "gpu", "operator": "Exists"}
    spec = a_spec()
    spec["workers"]["template"]["spec"] |= {"nodeSelector": {"zone": "1"}, "tolerations": [toleration]}
    pod = built_pod(a_subject(spec), Role.WORKER, 0, 0, 0)
    for placement in workload.placements(Role.WORKER, [{"nodeLabels": {"gpu": "a"}, "tolerations": [toleration]}]):
        pod = placement.added_to(pod)
    assert (pod["spec"]["nodeSelector"], pod["spec"]["tolerations"]) == ({"zone": "1", "gpu": "a"}, [toleration])
    assert pod["metadata"]["annotations"]["provisioned"] == "1"
    assert "other" not in pod["metadata"]["labels"]
    assert [owner["kind"] for owner in pod["metadata"]["ownerReferences"]] == ["DistributedTraining", "Workload"]


def test_pod_that_only_a_workload_still_owns_belongs_to_an_earlier_training():
    training, workload = {"kind": "DistributedTraining", "uid": "new"}, {"kind": "Workload", "uid": "other"}
    own, left = ({"metadata": {"ownerReferences": owners}} for owners in ([training, workload], [workload]))
    assert owner_references.earlier([own, left], "new") == [left]


def test_workload_omits_environment_variables():
    spec = a_spec()
    spec["workers"]["template"]["spec"]["containers"][0]["env"] = [{"name": "TOKEN", "value": "hunter2"}]
    assert "hunter2" not in str(request.workload(a_subject(spec), {"labels": LABELS}, priority=0))


def test_workload_carries_the_time_limit_provisioning_parameters_and_slices():
    spec = a_spec()
    slices = {"kueue.x-k8s.io/podset-slice-required-topology": "rack", "kueue.x-k8s.io/podset-slice-size": "2"}
    spec["workers"]["template"]["metadata"] = {"annotations": slices}
    parameter = {"provreq.kueue.x-k8s.io/maxRunDurationSeconds": "600"}
    metadata = {"labels": LABELS | {request.TIME_LIMIT_LABEL: "90"}, "annotations": parameter | {"other": "x"}}
    item = request.workload(a_subject(spec), metadata, priority=0)
    assert item["spec"]["maximumExecutionTimeSeconds"] == 90
    assert item["metadata"]["annotations"].keys() == {*parameter, request.DIGEST}
    topology = item["spec"]["podSets"][-1]["topologyRequest"]
    assert (topology["podSetSliceRequiredTopology"], topology["podSetSliceSize"]) == ("rack", 2)


def test_workload_carries_the_group_and_layers_of_slices():
    spec = a_spec()
    annotations = {
        "required-topology": "block",
        "group-name": "together",
        "slice-required-topology-constraints": '[{"topology": "rack", "size": 2}]',
    }
    spec["workers"]["template"]["metadata"] = {
        "annotations": {f"kueue.x-k8s.io/podset-{k}": v for k, v in annotations.items()}
    }
    assert request.workload(a_subject(spec), {"labels": LABELS}, priority=0)["spec"]["podSets"][-1][
        "topologyRequest"
    ] == {
        "required": "block",
        "podSetGroupName": "together",
        "podsetSliceRequiredTopologyConstraints": [{"topology": "rack", "size": 2}],
        "podIndexLabel": "paceline.dev/ordinal",
    }


def test_missing_queue_and_deactivated_workload_have_their_own_reasons():
    refused = {"type": "QuotaReserved", "status": "False", "message": "LocalQueue team doesn't exist"}
    missing = Workload(a_workload().item | {"status": {"conditions": [refused]}})
    assert admission.hold(observed("new"), REQUEST, missing).reason == "QueueUnavailable"
    deactivated = a_workload({"Evicted": "Deactivated"})
    deactivated.item["spec"]["active"] = False
    assert admission.hold(observed("stopped"), REQUEST, deactivated).reason == "WorkloadDeactivated"


def test_queued_training_waits_if_kueue_is_not_installed():
    async def test(api, client):
        api.create()["metadata"]["labels"] = dict(LABELS)
        api.refusals["workloads"] = (404, "NotFound", "404 page not found")
        operator = Operator(client)
        await operator.reconcile()
        assert (api.status()["phase"], api.status()["reason"], api.pods) == ("Suspended", "QueueUnavailable", {})
        assert "install Kueue" in api.status()["message"]
        api.trainings[KEY]["metadata"]["labels"].clear()
        await operator.reconcile()
        assert (len(api.pods), "workload" in api.status()) == (3, False)

    run(test)


def test_queue_label_does_not_stop_a_running_training():
    async def test(api, client):
        training = api.create()
        await running(api, Operator(client))
        training["metadata"]["labels"] = dict(LABELS)
        await Operator(client).reconcile()
        assert (api.status()["phase"], len(api.pods)) == ("Running", 3)
        assert "workloads" not in {kind for _, kind in api.calls}

    run(test)


def test_training_that_kueue_pins_to_a_broken_node_queues_again_without_it_until_the_start_timeout():
    def with_broken_node(when):
        known = observed(when)
        return replace(known, state=replace(known.state, nodes=(NodeRecord("c", 2, "", "", is_broken=True),)))

    pinned = a_workload(ADMITTED, admission={"podSetAssignments": [{"name": "worker", "topologyAssignment": {}}]})
    assert admission.hold(with_broken_node("running"), REQUEST, a_workload(ADMITTED)) is None
    assert admission.hold(with_broken_node("running"), REQUEST, pinned).reason == "LeavingBrokenNode"
    stopped = with_broken_node("stopped")
    assert admission.next_step(stopped, REQUEST, pinned) is WorkloadAction.DELETE

    item = request.workload(a_subject(), {"labels": LABELS}, 0, admission.broken_nodes(stopped))
    item["metadata"]["creationTimestamp"] = text(NOW)
    again = Workload(item)
    assert ["matchFields" in str(each) for each in item["spec"]["podSets"]] == [False, True]
    assert admission.next_step(stopped, REQUEST, again) is None
    waiting = replace(stopped, queued_without=again.waits_without, hold=admission.hold(stopped, REQUEST, again))
    assert decide(replace(waiting, now=NOW + 599)).state == stopped.state
    retried = replace(stopped, state=decide(replace(waiting, now=NOW + 600)).state)
    assert admission.next_step(retried, REQUEST, again) is WorkloadAction.DELETE
