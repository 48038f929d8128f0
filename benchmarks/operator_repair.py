"""From lost pods to others in their places, and what large and many trainings cost the operator.

On a real API server with simulated nodes, on which pods begin at once. Seconds are from when the first loss is sent
until the API server has the last new pod. The longest stop is that of the operator's event loop, by its own clock.
"""

import asyncio
import json
import re
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import psutil

from benchmarks.controllers import template
from benchmarks.operator_speed import METADATA, cpu_seconds, server_seconds
from paceline_operator.objects import labels
from tests.control_plane.admin import TRAININGS, Admin, Object
from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.kubelet import Kubelet, path
from tests.control_plane.operated import nodes
from tests.control_plane.operator_process import OperatorProcess

NAMESPACE = "repair"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
LOST_ONE_BY_ONE, PAUSE_SECONDS, SETTLE_SECONDS, LIMIT_SECONDS = 40, 0.3, 5.0, 1200.0
FOREIGN_PODS, IN_FLIGHT, RESYNC_SECONDS = 50_000, 50, 60
KINDS = "distributedtrainings|pods|services|secrets|networkpolicies|events"  # what the operator asks for
REQUESTS = re.compile(rf'^apiserver_request_total\{{(?=.*resource="(?:{KINDS})")(?!.*verb="WATCH").* (\S+)$', re.M)
STATUS_WRITES = re.compile(
    r'^apiserver_request_total\{(?=.*resource="distributedtrainings")(?=.*subresource="status")(?=.*verb="PUT").* (\S+)$',
    re.M,
)


@dataclass
class Cluster:
    """An API server with nodes and an operator, and when each pod was last made."""

    admin: Admin
    kubelet: Kubelet
    operator: OperatorProcess
    made: dict[str, float] = field(default_factory=dict)  # by the pod's name
    changed: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def create(self, name: str, workers: int) -> None:
        """A training with one server; it says that it trains."""
        told = {"strategy": "Asynchronous", "workers": [{"worker": 0}], "verdict": None, "missing": []}
        self.kubelet.pages.odd[name] = json.dumps(told).encode()
        spec = {
            "topology": "ParameterServer",
            "parameterServer": {"replicas": 1, "strategy": "Asynchronous"},
            "workers": {"replicas": workers, "template": template()},
            "runPolicy": {"backoffLimit": 10_000},
        }
        about = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND, "metadata": {"name": name}}
        await self.admin.create(TRAININGS.format(NAMESPACE), {**about, "spec": spec})

    async def wait(self, there: Callable[[], bool], seconds: float = 600.0) -> None:
        """Until this holds."""
        async with asyncio.timeout(seconds), self.changed:
            await self.changed.wait_for(there)

    async def runs(self, pods: int) -> None:
        """Until so many pods run."""
        async with asyncio.timeout(LIMIT_SECONDS):
            while sum("podIP" in pod["status"] for pod in self.kubelet.pods.values()) < pods:
                await asyncio.sleep(0.5)
        await asyncio.sleep(SETTLE_SECONDS)

    async def all_train(self) -> None:
        """Until the status of each training says so."""
        async with asyncio.timeout(LIMIT_SECONDS):
            while any(
                t["status"].get("reason") != "Training" for t in await self.admin.items(TRAININGS.format(NAMESPACE))
            ):
                await asyncio.sleep(SETTLE_SECONDS)

    async def scrape(self) -> None:
        """Read the operator's metrics, as Prometheus does: that takes memory and time too."""
        (port,) = (c.laddr[1] for c in psutil.Process(self.operator.pid).net_connections() if c.status == "LISTEN")
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/metrics", raise_for_status=True) as response:
            await response.read()

    async def replaced(self, pods: Iterable[Object], lose: Callable[[Object], Awaitable[None]]) -> float:
        """Lose these pods at once; gives the seconds until the last of the new ones is there."""
        names, begun = [pod["metadata"]["name"] for pod in pods], time.perf_counter()
        await asyncio.gather(*map(lose, pods))
        await self.wait(lambda: all(self.made[name] > begun for name in names))
        return max(self.made[name] for name in names) - begun

    async def follow(self) -> None:
        """Note when pods are made, until cancelled. The API server ends a watch that reads too slowly."""
        seen = set[str]()

        async def note(pods: Iterable[Object]) -> None:
            async with self.changed:
                for metadata in (pod["metadata"] for pod in pods if pod["metadata"]["uid"] not in seen):
                    seen.add(metadata["uid"])
                    self.made[metadata["name"]] = time.perf_counter()
                self.changed.notify_all()

        while True:
            found = await self.admin.call("GET", PODS)
            await note(found["items"])
            async for event in self.admin.watch(PODS, found["metadata"]["resourceVersion"], METADATA):
                if event["type"] == "ADDED":
                    await note([event["object"]])

    async def status_writes(self) -> float:
        """Of all trainings."""
        return sum(map(float, STATUS_WRITES.findall(await self.admin.text("/metrics"))))

    async def requests_a_second(self) -> float:
        """All but watches, and those of the metrics, for as long as between two looks at all trainings."""
        before, begun = await self._requests(), time.perf_counter()
        await asyncio.sleep(RESYNC_SECONDS)
        return (await self._requests() - before) / (time.perf_counter() - begun)

    async def _requests(self) -> float:
        return sum(map(float, REQUESTS.findall(await self.admin.text("/metrics"))))

    def cpu_seconds(self) -> dict[str, float]:
        """The processor time that each has taken."""
        own = cpu_seconds(self.operator.pid)
        return {"operator": own, "API server and etcd": server_seconds(), "simulated nodes": time.process_time()}

    def mib(self) -> float:
        """The most memory that the operator's process has taken."""
        return self.operator.most_bytes / 2**20

    def longest_stop(self) -> str:
        """Of the operator's event loop."""
        return f"{max(self.operator.stops):.0f} ms" if self.operator.stops else "below 50 ms"


@asynccontextmanager
async def cluster(foreign: int = 0) -> AsyncIterator[Cluster]:
    """With so many pods that have nothing to do with Paceline, which no node runs."""
    with tempfile.TemporaryDirectory() as name, ControlPlane(Path(name)) as plane:
        folder = Path(name)
        async with plane.admin() as admin, nodes(plane, folder) as simulated:
            await admin.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
            plane.write_kubeconfig(folder / "operator.kubeconfig")
            operator = OperatorProcess(
                folder / "operator.kubeconfig",
                folder / "operator.log",
                notes_stops=True,
                RESYNC_SECONDS=str(RESYNC_SECONDS),
                POLL_SECONDS="5",
            )
            found = Cluster(admin, simulated.kubelet, operator)
            following = asyncio.create_task(found.follow())
            if foreign:
                await _create_foreign(admin, foreign)
            operator.start()
            try:
                yield found
            finally:
                operator.end()
                following.cancel()
                with suppress(asyncio.CancelledError):
                    await following


async def _create_foreign(admin: Admin, many: int) -> None:
    """Pods that wait for a scheduler which there is not."""
    await admin.create("/api/v1/namespaces", {"metadata": {"name": "others"}})
    numbers = iter(range(many))
    spec = {"schedulerName": "nobody", "containers": [{"name": "it", "image": "example/image:1"}]}

    async def some() -> None:
        for number in numbers:
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"pod-{number}"}, "spec": spec}
            await admin.create("/api/v1/namespaces/others/pods", pod)

    await asyncio.gather(*(some() for _ in range(IN_FLIGHT)))


def rows() -> Iterator[str]:
    """Two tables, one line at a time."""
    yield "| lost | until all are replaced | wanted |"
    yield "|---|---|---|"
    yield from asyncio.run(repaired())
    yield ""
    yield "| | operator's memory | longest stop of its loop | status | requests a second at rest, without leases |"
    yield "|---|---|---|---|---|"
    for measure in (one_of_ten_thousand, a_thousand_trainings, among_foreign_pods):
        yield asyncio.run(measure())


async def repaired() -> list[str]:
    """Rows about 1,000 workers, and 32."""
    out = []
    async with cluster() as testbed:
        await testbed.create("large", 1000)
        await testbed.create("small", 32)
        await testbed.runs(1034)

        def of(name: str, first: int, after: int) -> list[Object]:
            return [testbed.kubelet.pods[NAMESPACE, f"{name}-worker-{n}"] for n in range(first, after)]

        async def fail(pod: Object) -> None:
            await testbed.kubelet.end(pod, 1)

        async def delete(pod: Object) -> None:
            await testbed.admin.delete(path(pod))

        single = []
        for pod in of("large", 500, 500 + LOST_ONE_BY_ONE):
            single.append(await testbed.replaced([pod], fail))
            await asyncio.sleep(PAUSE_SECONDS)
        p50, p99 = statistics.median(single), statistics.quantiles(single, n=100, method="inclusive")[-1]
        out.append(
            f"| one of 1,000 workers fails, {len(single)} times | p50 {p50:.2f} s, p99 {p99:.2f} s | 0.3 s, 1 s |"
        )
        deleted = await testbed.replaced(of("small", 0, 30), delete)
        out.append(f"| 30 of 32 are deleted | {deleted:.2f} s | 1 s |")
        await asyncio.sleep(SETTLE_SECONDS)
        before, cpu = await testbed.status_writes(), testbed.cpu_seconds()
        failed = await testbed.replaced(of("large", 0, 300), fail)
        spent = ", ".join(f"{who} {seconds - cpu[who]:.1f} s" for who, seconds in testbed.cpu_seconds().items())
        writes = await testbed.status_writes() - before
        out.append(
            f"| 300 of 1,000 fail | {failed:.2f} s, {writes:.0f} writes of the status (CPU: {spent}) | 3 s, 3 writes |"
        )
    return out


async def one_of_ten_thousand() -> str:
    """A row."""
    async with cluster() as testbed:
        await testbed.create("huge", 10_000)
        await testbed.runs(10_001)
        status = (await testbed.admin.call("GET", f"{TRAININGS.format(NAMESPACE)}/huge"))["status"]
        size = len(json.dumps(status)) / 1000
        return (
            f"| one training of 10,000 workers | {testbed.mib():.0f} MiB | {testbed.longest_stop()} | {size:.1f} kB | |"
        )


async def a_thousand_trainings() -> str:
    """A row."""
    async with cluster() as testbed:
        for number in range(1000):
            await testbed.create(f"job-{number}", 3)
        await testbed.runs(4000)
        await testbed.all_train()
        await testbed.scrape()
        running = await testbed.requests_a_second()
        for pod in list(testbed.kubelet.pods.values()):
            await testbed.kubelet.end(pod)
        async with asyncio.timeout(LIMIT_SECONDS):
            while len(testbed.kubelet.pods) > 3000:  # the servers' are taken away
                await asyncio.sleep(0.5)
        await asyncio.sleep(SETTLE_SECONDS)
        finished, told = await testbed.requests_a_second(), f"{testbed.mib():.0f} MiB | {testbed.longest_stop()}"
        return f"| 1,000 trainings of 4 pods | {told} | | {running:.2f}; finished: {finished:.2f} |"


async def among_foreign_pods() -> str:
    """A row."""
    async with cluster(FOREIGN_PODS) as testbed:
        await testbed.create("alone", 3)
        await testbed.runs(4)
        return f"| one of 4 pods among {FOREIGN_PODS:,} of others | {testbed.mib():.0f} MiB | {testbed.longest_stop()} | | |"
