"""The status says how to turn off Istio's sidecar if the pods have it and cannot connect, and only then."""

import json

import pytest

from paceline_core.failures import starts
from paceline_core.lifecycle.launch import Role
from paceline_operator.decisions.template_hints import ISTIO
from paceline_operator.inputs import pod_view
from paceline_operator.kubernetes_api import partial_objects
from tests.operator.builders import Scene, a_spec, a_subject, built_pod
from tests.operator.test_command_launcher import command_spec, report
from tests.support.operator_decide import settle
from tests.support.operator_observe import RAN, pod
from tests.support.operator_status import status_of
from tests.support.operator_training_answer import progress_of

LABEL = "sidecar.istio.io/inject"
NOBODY = progress_of({"strategy": "AllReduce", "workers": [{"worker": 0}, {"worker": 1}], "missing": [0, 1]}, 0.0)
WAITING = f"1 of 3 {starts.JOINED}: worker-0 waits in init_process_group (at train.py:11)"


def scene_of(raw, has_istio):
    scene = Scene(raw).running()
    for name in scene.pods:
        scene.change(name, has_istio=has_istio)
    return scene


@pytest.mark.parametrize("name", ["istio-proxy", "vault-agent"])
@pytest.mark.parametrize("field", ["containerStatuses", "initContainerStatuses"])
def test_sidecar_is_found_among_containers_and_native_sidecars(field, name):
    statuses = {"containerStatuses": RAN, "initContainerStatuses": []}
    statuses[field] = [*statuses[field], {"name": name, "state": {"running": {}}}]
    item = partial_objects.one(json.dumps(pod(phase="Running", **statuses)).encode())
    assert pod_view.pod(item).has_istio == (name == "istio-proxy")


@pytest.mark.parametrize("redirection", ["enabled", "disabled"])
def test_ambient_mesh_is_found_by_its_annotation(redirection):
    item = pod(phase="Running", containerStatuses=RAN)
    item["metadata"].setdefault("annotations", {})["ambient.istio.io/redirection"] = redirection
    assert pod_view.pod(partial_objects.one(json.dumps(item).encode())).has_istio == (redirection == "enabled")
    assert "istio.io/dataplane-mode: none" in ISTIO


@pytest.mark.parametrize(("strategy", "role"), [("Synchronous", Role.SERVER), ("AllReduce", Role.COORDINATOR)])
@pytest.mark.parametrize("has_template", [False, True])
def test_servers_and_the_coordinator_inherit_the_label(strategy, role, has_template):
    raw = a_spec(strategy=strategy)
    raw["workers"]["template"]["metadata"] = {"labels": {LABEL: "false"}}
    if has_template:
        template = {"spec": {"serviceAccountName": "other", "containers": [{"name": "server"}]}}
        raw["parameterServer" if role is Role.SERVER else "allReduce"] = {"template": template}
    assert built_pod(a_subject(raw), role, 0, 0, 0)["metadata"]["labels"][LABEL] == "false"


@pytest.mark.parametrize("has_istio", [True, False])
@pytest.mark.parametrize(("backoff_limit", "phase"), [(0, "Failed"), (3, "Restarting")])
@pytest.mark.parametrize(
    ("details", "is_connection"),
    [
        ({"kind": "Unreachable", "message": "cannot reach the coordinator", "victim": True}, True),
        ({"kind": "CommandFailed", "message": "the launcher's rendezvous failed", "victim": True}, True),
        ({"kind": "DistNetworkError", "message": "failed to recv, got 0 bytes"}, True),
        ({"kind": "RuntimeError", "message": "Gloo connectFullMesh failed"}, True),
        ({"kind": "WorkerHung", "message": WAITING, "step": 0}, True),
        ({"kind": "WorkerHung", "message": "worker-1 has made no progress", "step": 9}, False),
        ({"kind": "RuntimeError", "message": "gloo: Timed out waiting", "victim": True, "step": 9}, False),
        ({"kind": "StoreUnreachable", "message": "the volume does not answer", "victim": True}, False),
        ({"kind": "KeyError", "message": "'label'"}, False),
    ],
)
def test_failure_on_a_connection_names_the_label(details, is_connection, backoff_limit, phase, has_istio):
    scene = scene_of(a_spec(strategy="AllReduce", runPolicy={"backoffLimit": backoff_limit}), has_istio)
    scene.fail("worker-0", 1, details)
    scene.now += 120
    status = status_of(scene)
    assert status["phase"] == phase
    assert (ISTIO in status["message"]) == (is_connection and has_istio)


def test_deleted_pod_gets_no_hint():
    scene = scene_of(a_spec(strategy="AllReduce"), has_istio=True)
    settle(scene.change("worker-0", terminating=scene.now + 30))
    assert [(each.reason, ISTIO in each.message) for each in scene.state.failures] == [("PodDeleted", False)]


@pytest.mark.parametrize("has_istio", [True, False])
@pytest.mark.parametrize(
    ("raw", "progress", "is_hinted_early", "is_hinted_late"),
    [
        (a_spec(strategy="AllReduce"), NOBODY, False, True),
        (a_spec(strategy="AllReduce"), None, False, True),
        (command_spec(), None, False, True),
        (command_spec(), report(start=WAITING), True, True),
        (command_spec(), report(start=starts.NO_RENDEZVOUS), True, True),
        (command_spec(), report(start=starts.NO_PROCESS), False, False),
        (command_spec(), report(0, 1, 2), False, False),
    ],
)
def test_training_that_does_not_join_names_the_label(raw, progress, is_hinted_early, is_hinted_late, has_istio):
    scene = scene_of(raw, has_istio)
    early = status_of(scene, progress)
    assert (ISTIO in early["message"]) == (is_hinted_early and has_istio)
    scene.now += 600
    late = status_of(scene, progress, early)
    assert late["message"].count(ISTIO) == (is_hinted_late and has_istio)
    assert status_of(scene, progress, late)["message"] == late["message"]
