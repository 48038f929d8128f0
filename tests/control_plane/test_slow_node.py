"""With the real scheduler and simulated nodes, a worker that is slow on one node is replaced on another."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from paceline_operator.objects import labels
from tests.control_plane.admin import TRAININGS, Admin, Object, Refused
from tests.control_plane.control_plane import PROGRAMS, ControlPlane
from tests.control_plane.kubelet import REAL_SCHEDULER
from tests.control_plane.life import until
from tests.control_plane.operated import Operated, nodes
from tests.control_plane.simulated_training import SLOW_NODE
from tests.operator.builders import a_spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
NODES = "/api/v1/nodes"
GPU = "nvidia.com/gpu"
OTHERS = ("node-a", "node-b")


@pytest.fixture
def scheduler(plane: ControlPlane, tmp_path: Path) -> Iterator[None]:
    plane.write_kubeconfig(tmp_path / "scheduler.kubeconfig")
    configuration = {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": str(tmp_path / "scheduler.kubeconfig")},
        "leaderElection": {"leaderElect": False},
        "profiles": [{"schedulerName": REAL_SCHEDULER}],
    }
    file = tmp_path / "scheduler.yaml"
    file.write_text(yaml.safe_dump(configuration))
    plane.start("kube-scheduler", [str(PROGRAMS / "kube-scheduler"), f"--config={file}", "--secure-port=0"])
    yield
    plane.end("kube-scheduler")


async def add_node(admin: Admin, name: str, cpus: int) -> None:
    resources = {"cpu": str(cpus), "memory": f"{4 * cpus}Gi", "pods": "10", GPU: "1"}
    await admin.create(NODES, {"metadata": {"name": name}, "status": {"capacity": resources, "allocatable": resources}})
    await admin.change(f"{NODES}/{name}", {"spec": {"taints": None}})  # New nodes are tainted as not ready.


def a_training() -> Object:
    spec = a_spec(checkpoint={"everySteps": 10, "to": "s3://bucket/prefix"}, runPolicy={"backoffLimit": 0})
    spec["workers"]["replaceStragglers"] = {"afterSeconds": 1}
    pod = spec["workers"]["template"]["spec"]
    pod["schedulerName"] = REAL_SCHEDULER
    pod["containers"][0]["resources"] = {"limits": {GPU: 1, "cpu": 2, "memory": "8Gi"}}
    kind = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND}
    return {**kind, "metadata": {"name": "digits"}, "spec": spec}


async def replace_the_straggler(team: Operated) -> None:
    folder = TRAININGS.format(team.namespace)
    await team.admin.create(folder, a_training())

    def running() -> dict[str, str]:
        pods = (pod for (namespace, _), pod in team.kubelet.pods.items() if namespace == team.namespace)
        workers = (pod for pod in pods if pod["metadata"]["labels"][labels.ROLE] == "worker")
        return {p["spec"]["nodeName"]: p["metadata"]["uid"] for p in workers if p["status"]["phase"] == "Running"}

    async def reasons() -> set[str]:
        return {event["reason"] for event in await team.admin.items(f"/api/v1/namespaces/{team.namespace}/events")}

    async def has_moved() -> bool:
        return running().keys() == set(OTHERS) and {"NodeAvoided", "StragglerReplaced"} <= await reasons()

    await until(has_moved, "the workers to run on the other nodes")
    status = (await team.admin.call("GET", f"{folder}/digits"))["status"]
    assert [(node["name"], node["avoided"]) for node in status["nodes"]] == [(SLOW_NODE, True)]
    assert (status["attempt"], status["restarts"], status["restartsByReason"]) == (0, 0, {"worker": {"straggler": 1}})
    assert sum(pod["metadata"]["namespace"] == team.namespace for pod in team.kubelet.begun.values()) == 4

    await team.admin.change(f"{folder}/digits", {"spec": {"workers": {"replaceStragglers": None}}})
    unsaved = a_training()
    del unsaved["spec"]["checkpoint"]
    with pytest.raises(Refused, match="needs `checkpoint`"):
        await team.admin.create(folder, unsaved | {"metadata": {"name": "unsaved"}})
    await team.admin.delete(f"{folder}/digits")


@pytest.mark.usefixtures("scheduler")
def test_straggler_is_replaced_on_another_node(plane: ControlPlane, tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(plane, tmp_path) as cluster, cluster.operated("slow-node") as team:
            await add_node(team.admin, SLOW_NODE, cpus=64)  # The scheduler prefers the node with the most room.
            for name in OTHERS:
                await add_node(team.admin, name, cpus=4)
            await replace_the_straggler(team)
            await team.admin.delete(NODES)

    asyncio.run(main())
