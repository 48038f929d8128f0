"""Twenty trainings that do their worst, in one cluster with one that is honest, which is still served."""

import asyncio
import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from paceline_operator.kubernetes_api.status_poller import BYTES
from paceline_operator.objects import labels
from paceline_operator.watches import edit_backoff
from tests.control_plane.admin import Object, Refused
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.kubelet import path
from tests.control_plane.life import OWNED, Life
from tests.control_plane.operated import Operated, nodes
from tests.operator.builders import a_spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.usefixtures("deep_recursion")]
EACH = 4  # trainings of each kind
TURNS = 3  # honest trainings, one after another
DEPTH, LARGE_BYTES, EVENTS, EDITS = 1000, 32 << 20, 2000, 6
HUGE_PODS, HUGE_BYTES, MAX_BYTES = 120, 1_000_000, 250_000_000  # of each pod; of the operator
EVENT_SECONDS = 0.02  # between two events of one
PAUSE_SECONDS = 0.5  # between two deeds of one: an API server that has no time left for anybody is not tested here


@pytest.fixture
def deep_recursion() -> Iterator[None]:
    """For this process to write and read what is deep; operators have Python's own limit."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(10 * DEPTH)
    yield
    sys.setrecursionlimit(before)


def nested(depth: int, key: str = "x") -> Any:
    """An object in an object, and so on."""
    found: Any = {}
    for _ in range(depth):
        found = {key: found}
    return found


class Hostile(Life):
    """A training whose owner means no good, until it is over; `change` is applied to its manifest."""

    over = False

    async def begin(self, change: Callable[[Object], None] = lambda _: None) -> None:
        """Create it, as far as the API server takes it."""
        about = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND, "metadata": {"name": self.name}}
        training: Object = {**about, "spec": a_spec(strategy="Asynchronous", runPolicy={"backoffLimit": 1000})}
        change(training)
        with suppress(Refused):
            await self.admin.create(self._folder, training)


async def deep(it: Hostile) -> None:
    """Its pod template is a thousand levels deep."""

    def change(training: Object) -> None:
        training["spec"]["workers"]["template"]["spec"]["affinity"] = nested(DEPTH)

    await it.begin(change)


async def talks(it: Hostile) -> None:
    """What its server says of itself is 32 MiB long; of every other one, just short enough to be read to its end."""
    size = LARGE_BYTES if len(it.kubelet.pages.odd) % 2 else BYTES
    it.kubelet.pages.odd[it.name] = b"[" + b"[]," * (size // 3) + b"[]]"
    await it.begin()


async def edits(it: Hostile) -> None:
    """Labels and the status are edited all the time."""
    await it.begin()
    turn = 0
    while not it.over:
        turn += 1
        with suppress(Refused, KeyError):
            await it.admin.change(f"{it.path}/status", {"status": {"attempt": turn, "message": "x" * 100_000}})
            await it.admin.change(path(it.pod("worker-0")), {"metadata": {"labels": {labels.ATTEMPT: str(turn)}}})
        await asyncio.sleep(PAUSE_SECONDS)


async def fails(it: Hostile) -> None:
    """Its scripts fail at once, with last words that are hard to read."""
    await it.begin()
    while not it.over:
        for pod in it.pods():
            with suppress(Refused):
                await it.kubelet.end(pod, 1, "[" * 4096)
        await asyncio.sleep(PAUSE_SECONDS)


async def warns(it: Hostile) -> None:
    """There are thousands of events about a pod that does not begin."""
    await it.begin()
    for turn in range(EVENTS):
        if it.over:
            return
        about = {"kind": "Pod", "namespace": it.namespace, "name": f"{it.name}-worker-0"}
        event = {"metadata": {"name": f"{it.name}-{turn}"}, "involvedObject": about, "message": "x" * 1000}
        with suppress(Refused):
            await it.admin.create(f"/api/v1/namespaces/{it.namespace}/events", {**event, "type": "Warning"})
        await asyncio.sleep(EVENT_SECONDS)


KINDS: Mapping[str, Callable[[Hostile], Awaitable[None]]] = {
    "deep": deep, "talks": talks, "edits": edits, "fails": fails, "warns": warns,
}  # fmt: skip


async def live(it: Operated, name: str) -> float:
    """An honest training's life; gives its seconds."""
    training, begun = Life(it, "Asynchronous", name=name), time.perf_counter()
    await training.start()
    await training.lose_a_worker()
    await training.succeed()
    return time.perf_counter() - begun


@asynccontextmanager
async def hostile_trainings(operated: Operated) -> AsyncIterator[None]:
    """Run EACH trainings of every hostile kind until the end of the block."""
    longest = "x" * 40  # 48 are allowed
    names = {f"{name}-{n}-{longest}"[:48]: what for name, what in KINDS.items() for n in range(EACH)}
    hostile = {Hostile(operated, "Asynchronous", name=name): what for name, what in names.items()}
    tasks = [asyncio.create_task(what(training)) for training, what in hostile.items()]
    try:
        await asyncio.sleep(2)  # until they are at their worst
        yield
    finally:
        for training in hostile:
            training.over = True
        await asyncio.gather(*tasks)


def test_an_honest_training_is_served_among_hostile_ones(plane: ControlPlane, tmp_path: Path) -> None:
    """benchmarks/operator_recovery.py measures how much they slow it down."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("hostile") as it, hostile_trainings(it):
            for turn in range(TURNS):
                await live(it, f"honest-{turn}")

    asyncio.run(main())


def test_edits_without_end_cost_few_pods(plane: ControlPlane, tmp_path: Path) -> None:
    """Each of them would cost all pods. When they stop, it trains again."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("edits") as it:
            hostile, begun = Life(it, "Asynchronous", name="edits"), time.monotonic()
            await hostile.start()
            for turn in range(1, EDITS + 1):
                await it.admin.change(f"{hostile.path}/status", {"status": {"attempt": turn, "formed": False}})
                await live(it, f"honest-{turn}")
            await hostile.until(lambda status: status["formed"] and status["reason"] == "Training", "the repair")
            repairs = 1 + math.log2(1 + (time.monotonic() - begun) / edit_backoff.FIRST_SECONDS)
            assert it.proxy.writes.count("POST pods edits-ps-0") <= 1 + repairs
            events = await it.admin.items(f"/api/v1/namespaces/{it.namespace}/events")
            assert {e["involvedObject"]["name"] for e in events if e["reason"] == "EditedAgain"} <= {"edits"}

    asyncio.run(main())


@pytest.mark.sweep  # it takes the API server a minute
def test_a_training_of_huge_pods_takes_little_of_the_operator(plane: ControlPlane, tmp_path: Path) -> None:
    """Its pods are 120 MB together, and a new operator lists them."""

    def change(training: Object) -> None:
        workers = training["spec"]["workers"]
        workers["replicas"], workers["template"]["spec"]["schedulerName"] = HUGE_PODS, "nobody"
        workers["template"]["spec"]["containers"][0]["args"] = [f"{n:020}" for n in range(HUGE_BYTES // 24)]

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("huge", RESYNC_SECONDS="60") as it:
            hostile = Hostile(it, "Asynchronous", name="huge")
            await hostile.begin(change)
            await hostile.until(lambda status: status["formed"], "all pods")
            most = [it.operator.most_bytes]
            it.operator.end()
            it.operator.start()
            await live(it, "honest")
            most.append(it.operator.most_bytes)
            print(f"at most {max(most) / 1e6:.0f} MB; stops of the loop: {it.operator.stops}")
            await hostile.delete()
            assert max(most) < MAX_BYTES

    asyncio.run(main())


@pytest.mark.parametrize("depth", [950, 2000])
def test_managed_fields_of_any_depth_harm_nobody(plane: ControlPlane, tmp_path: Path, depth: int) -> None:
    """No schema bounds them: the API server keeps 10,000 levels of any object, and puts them into lists and watches."""

    async def deepen(it: Operated, where: str) -> None:
        version = (await it.admin.call("GET", where))["apiVersion"]
        entry = {"manager": "m", "operation": "Update", "apiVersion": version, "fieldsType": "FieldsV1"}
        fields = [{**entry, "fieldsV1": nested(depth, "f:x")}]
        await it.admin.change(where, {"metadata": {"managedFields": fields, "annotations": {"deep": "yes"}}})

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("deep") as it:
            hostile = Life(it, "Asynchronous", name="deep")
            await hostile.start()
            owned = [
                f"{at.format(it.namespace)}/{o['metadata']['name']}" for at in OWNED for o in await hostile.owned(at)
            ]
            for where in (hostile.path, path(hostile.pod("worker-0")), *owned):
                await deepen(it, where)
            await live(it, "watched")
            it.operator.end()
            it.operator.start()
            await live(it, "listed")
            await hostile.lose_a_worker()
            await hostile.delete()
            assert "Traceback" not in it.operator.log

    asyncio.run(main())


def test_metadata_leads_the_operator_to_no_other_call(plane: ControlPlane, tmp_path: Path) -> None:
    """An owner's name is any text; and kopf takes its finalizer away by a patch, for which there is no right."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as all_nodes, all_nodes.operated("metadata") as it:
            hostile, pods = Life(it, "Asynchronous", name="final"), f"/api/v1/namespaces/{it.namespace}/pods"
            await hostile.start()
            await it.admin.change(hostile.path, {"metadata": {"finalizers": ["kopf.zalando.org/KopfFinalizerMarker"]}})
            for number, name in enumerate(("../../../../../../api/v1/nodes", "a b,c", "?watch=true")):
                owner = {"apiVersion": "nobody.example/v1", "kind": labels.KIND, "name": name, "uid": "1"}
                metadata = {"name": f"odd-{number}", "labels": {labels.TRAINING: ""}, "ownerReferences": [owner]}
                spec = {**hostile.pod("worker-0")["spec"], "nodeName": None, "schedulerName": "no", "subdomain": "odd"}
                await it.admin.create(pods, {"metadata": metadata, "spec": spec})
                await it.admin.delete(f"{pods}/odd-{number}")
            await live(it, "honest")
            assert [about for about in it.proxy.asked if "PATCH" in about or "nodes" in about] == []
            assert "Traceback" not in it.operator.log

    asyncio.run(main())
