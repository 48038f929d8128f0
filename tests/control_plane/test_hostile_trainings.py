"""An honest training is still served in a cluster with twenty hostile ones."""

import asyncio
import math
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from paceline_operator.objects import labels
from paceline_operator.watches import edit_backoff
from tests.control_plane.admin import Object
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.kubelet import path
from tests.control_plane.life import OWNED, Life
from tests.control_plane.operated import Operated, nodes
from tests.support.control_plane_hostile_trainings import (
    DEPTH,
    EDITS,
    Hostile,
    hostile_trainings,
    live,
    nested,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("deep_recursion")]
TURNS = 3  # honest trainings, one after another
HUGE_PODS, HUGE_BYTES, MAX_BYTES = 120, 1_000_000, 250_000_000  # of each pod; of the operator


@pytest.fixture
def deep_recursion() -> Iterator[None]:
    """Raise this process's recursion limit. The operator keeps Python's default."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(10 * DEPTH)
    yield
    sys.setrecursionlimit(before)


def test_honest_training_is_served_among_hostile_ones(plane: ControlPlane, tmp_path: Path) -> None:
    """benchmarks/operator_recovery.py measures how much they slow it down."""

    async def main() -> None:
        async with (
            nodes(plane, tmp_path) as all_nodes,
            all_nodes.operated("hostile") as operated,
            hostile_trainings(operated),
        ):
            for turn in range(TURNS):
                await live(operated, f"honest-{turn}")

    asyncio.run(main())


def test_endless_status_edits_recreate_few_pods(plane: ControlPlane, tmp_path: Path) -> None:
    """Without the backoff, each edit would recreate all pods."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("edits") as operated:
            hostile, begun = Life(operated, "Asynchronous", name="edits"), time.monotonic()
            await hostile.start()
            for turn in range(1, EDITS + 1):
                await operated.admin.change(f"{hostile.path}/status", {"status": {"attempt": turn, "formed": False}})
                await live(operated, f"honest-{turn}")
            await hostile.until(lambda status: status["formed"] and status["reason"] == "Training", "the repair")
            repairs = 1 + math.log2(1 + (time.monotonic() - begun) / edit_backoff.FIRST_SECONDS)
            assert operated.proxy.writes.count("POST pods edits-ps-0") <= 1 + repairs
            events = await operated.admin.items(f"/api/v1/namespaces/{operated.namespace}/events")
            assert {e["involvedObject"]["name"] for e in events if e["reason"] == "EditedAgain"} <= {"edits"}

    asyncio.run(main())


def test_huge_pods_do_not_bloat_operator_memory(plane: ControlPlane, tmp_path: Path) -> None:
    """The pods total 120 MB, and a restarted operator lists them."""

    def change(training: Object) -> None:
        workers = training["spec"]["workers"]
        workers["replicas"], workers["template"]["spec"]["schedulerName"] = HUGE_PODS, "nobody"
        workers["template"]["spec"]["containers"][0]["args"] = [f"{n:020}" for n in range(HUGE_BYTES // 24)]

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("huge", RESYNC_SECONDS="60") as operated:
            hostile = Hostile(operated, "Asynchronous", name="huge")
            await hostile.begin(change)
            await hostile.until(lambda status: status["formed"], "all pods")
            most = [operated.operator.most_bytes]
            operated.operator.end()
            operated.operator.start()
            await live(operated, "honest")
            most.append(operated.operator.most_bytes)
            print(f"at most {max(most) / 1e6:.0f} MB")
            await hostile.delete()
            assert max(most) < MAX_BYTES

    asyncio.run(main())


@pytest.mark.parametrize("depth", [950, 2000])
@pytest.mark.sweep_except("2000")
def test_deeply_nested_managed_fields_are_tolerated(plane: ControlPlane, tmp_path: Path, depth: int) -> None:
    """No schema bounds managedFields: the API server stores 10,000 levels and sends them in lists and watches."""

    async def deepen(operated: Operated, where: str) -> None:
        version = (await operated.admin.call("GET", where))["apiVersion"]
        entry = {"manager": "m", "operation": "Update", "apiVersion": version, "fieldsType": "FieldsV1"}
        fields = [{**entry, "fieldsV1": nested(depth, "f:x")}]
        await operated.admin.change(where, {"metadata": {"managedFields": fields, "annotations": {"deep": "yes"}}})

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("deep") as operated:
            hostile = Life(operated, "Asynchronous", name="deep")
            await hostile.start()
            owned = [
                f"{at.format(operated.namespace)}/{o['metadata']['name']}"
                for at in OWNED
                for o in await hostile.owned(at)
            ]
            for where in (hostile.path, path(hostile.pod("worker-0")), *owned):
                await deepen(operated, where)
            await live(operated, "watched")
            operated.operator.end()
            operated.operator.start()
            await live(operated, "listed")
            await hostile.lose_a_worker()
            await hostile.delete()
            assert "Traceback" not in operated.operator.log

    asyncio.run(main())


def test_hostile_metadata_triggers_no_extra_api_calls(plane: ControlPlane, tmp_path: Path) -> None:
    """An owner's name can be any text, and kopf would remove its finalizer with a PATCH that RBAC forbids."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("metadata") as operated:
            hostile, pods = (
                Life(operated, "Asynchronous", name="final"),
                f"/api/v1/namespaces/{operated.namespace}/pods",
            )
            await hostile.start()
            await operated.admin.change(
                hostile.path, {"metadata": {"finalizers": ["kopf.zalando.org/KopfFinalizerMarker"]}}
            )
            for number, name in enumerate(("../../../../../../api/v1/nodes", "a b,c", "?watch=true")):
                owner = {"apiVersion": "nobody.example/v1", "kind": labels.KIND, "name": name, "uid": "1"}
                metadata = {"name": f"odd-{number}", "labels": {labels.TRAINING: ""}, "ownerReferences": [owner]}
                spec = {**hostile.pod("worker-0")["spec"], "nodeName": None, "schedulerName": "no", "subdomain": "odd"}
                await operated.admin.create(pods, {"metadata": metadata, "spec": spec})
                await operated.admin.delete(f"{pods}/odd-{number}")
            await live(operated, "honest")
            # The operator patches each pod of a finished training, to remove the label that protects it.
            releases = {f"PATCH pods honest-{replica}" for replica in ("ps-0", "worker-0", "worker-1")}
            assert {about for about in operated.proxy.asked if "PATCH" in about or "nodes" in about} <= releases
            assert "Traceback" not in operated.operator.log

    asyncio.run(main())
