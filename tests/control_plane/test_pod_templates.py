"""Pod templates as people write them are accepted and survive status writes, and change only before they train."""

import asyncio
from typing import Any

import pytest

from paceline_operator.objects import labels
from tests.control_plane.admin import TRAININGS, Refused
from tests.control_plane.control_plane import ControlPlane
from tests.operator.builders import a_spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
INVALID = 422
CONTAINER = {  # each field in a way that Kubernetes takes for a pod
    "resources": {"limits": {"cpu": 0.5, "memory": "1Gi", "nvidia.com/gpu": 1}, "requests": {"cpu": "500m"}},
    "ports": [{"containerPort": 8080}],
    "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 3},
    "livenessProbe": {"tcpSocket": {"port": 8080}},
    "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}, {"name": "EMPTY"}],
    "securityContext": {"capabilities": {"drop": ["ALL"]}, "runAsUser": 1000},
    "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    "envFrom": None,
}
POD = {
    "nodeSelector": {"gpu": "a100"},
    "tolerations": None,
    "affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
    "volumes": [
        {"name": "scratch", "emptyDir": {"sizeLimit": 1e9, "medium": "Memory"}},
        {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "own", "ephemeral": {"volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": 5}}}}}},
    ],
    "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"}],
    "securityContext": {},
}


def test_realistic_template_is_accepted_and_immutable(plane: ControlPlane) -> None:
    async def main() -> None:
        async with plane.admin() as admin:
            await admin.create("/api/v1/namespaces", {"metadata": {"name": "templates"}})
            spec, folder = a_spec(), TRAININGS.format("templates")
            template = spec["workers"]["template"]
            template["metadata"] = {"creationTimestamp": None, "labels": {"team": "a"}, "annotations": None}
            template["spec"] |= POD
            template["spec"]["containers"][0] |= CONTAINER
            about = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND}
            strict = {"fieldValidation": "Strict"}
            training = {**about, "metadata": {"name": "digits"}, "spec": spec}
            created = await admin.call("POST", folder, training, query=strict)
            assert created["status"] == {"observedGeneration": -1}, "or Helm and Flux take it for ready"
            kept = created["spec"]["workers"]["template"]
            assert without_null(kept["spec"]) == without_null(template["spec"])
            await admin.change(f"{folder}/digits/status", {"status": {"phase": "Running"}})
            kept["spec"]["containers"][0]["resources"]["limits"]["cpu"] = 0.75
            with pytest.raises(Refused, match="cannot be changed") as refused:
                await admin.change(f"{folder}/digits", {"spec": {"workers": {"template": kept}}})
            assert refused.value.code == INVALID
            for odd in ({"cpu": {"a": 1}}, {"cpu": [1]}, {"cpu": {"a": {}}}):
                template["spec"]["containers"][0]["resources"] = {"limits": odd}
                with pytest.raises(Refused):
                    await admin.create(folder, {**training, "metadata": {"name": "odd"}})

    asyncio.run(main())


def in_template(member, template):
    return {member: {"template": template}}


def a_server(**limits):
    return {"name": "server", "resources": {"limits": limits}}


UPDATES = [  # the change, and whether an idle training accepts it
    (in_template("workers", {"spec": {"nodeSelector": {"gpu": "h100"}}}), True),
    (in_template("workers", {"spec": {"tolerations": [{"operator": "Exists"}], "priorityClassName": "high"}}), True),
    (in_template("workers", {"metadata": {"labels": {"team": "b"}}}), True),
    (in_template("parameterServer", {"spec": {"schedulingGates": [{"name": "example.com/wait"}]}}), True),
    ({"gang": {"scheduler": "Volcano"}}, True),
    (in_template("workers", {"spec": {"serviceAccountName": "other"}}), False),
    (in_template("parameterServer", {"spec": {"containers": [{"name": "server", "image": "other"}]}}), True),
    (in_template("parameterServer", {"spec": {"containers": [a_server(cpu=2)]}}), True),
    (in_template("parameterServer", None), False),
    ({"parameterServer": None}, False),
    ({"parameterServer": {"strategy": "Asynchronous"}}, False),
    ({"workers": {"processesPerReplica": 2}}, False),
]


STATES = {  # whether the spec suspends it, its status, and whether it is idle
    "new": (False, None, True),
    "pending": (False, {"phase": "Pending", "reason": "ErrImagePull"}, True),
    "unsupported": (False, {"phase": "Failed", "reason": "UnsupportedImage"}, True),
    "suspended": (True, {"phase": "Running", "joined": True}, True),
    "queued": (False, {"phase": "Suspended", "trained": True}, True),
    "starting": (False, {"phase": "Running"}, False),
    "restarting": (False, {"phase": "Pending", "trained": True}, False),
    "failed": (False, {"phase": "Failed", "reason": "ScriptFailed"}, False),
}


@pytest.mark.parametrize("state", STATES)
def test_containers_and_placement_change_only_while_idle(plane, state):
    suspended, status, is_idle = STATES[state]

    async def main():
        async with plane.admin() as admin:
            namespace = f"updates-{state}"
            await admin.create("/api/v1/namespaces", {"metadata": {"name": namespace}})
            spec = a_spec(runPolicy={"suspend": suspended})
            spec["parameterServer"]["template"] = {"spec": {"containers": [a_server(cpu=1)]}}
            about = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND}
            await admin.create(TRAININGS.format(namespace), {**about, "metadata": {"name": "digits"}, "spec": spec})
            if status:
                await admin.change(f"{TRAININGS.format(namespace)}/digits/status", {"status": status})
            for change, is_correction in UPDATES:
                update = admin.change(f"{TRAININGS.format(namespace)}/digits", {"spec": change})
                if is_idle and is_correction:
                    await update
                else:
                    with pytest.raises(Refused, match="cannot be changed"):
                        await update

    asyncio.run(main())


def without_null(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: without_null(item) for name, item in value.items() if item is not None}
    return [without_null(item) for item in value] if isinstance(value, list) else value
