"""Pods made a second, and what one costs, on an API server without nodes: the operator beside its rivals.

Each has an API server of its own, with etcd and the garbage collector, for each measurement, and the machine for itself
with that. CPU is that of the controllers' processes; writes are all but those of leases and of whoever asked, for each pod.
Controllers with their default limits are measured once: those decide, and are 20 requests a second.
"""

import asyncio
import os
import re
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import astuple, dataclass
from pathlib import Path

import psutil

from benchmarks.controllers import NAMESPACE, PODS, BareClient, Controller, IndexedJob, JobSet, Paceline, TFJob
from tests.control_plane.admin import JSON, Admin
from tests.control_plane.control_plane import ControlPlane

REPEATS = 3
GANGS = {"one of 1,000": {"large": 1000}, "100 of 10": {f"small-{n}": 10 for n in range(100)}}
CONTROLLERS: Sequence[Callable[[], Controller]] = (
    lambda: BareClient(same_pods=False),
    lambda: BareClient(same_pods=True),
    Paceline,
    lambda: IndexedJob(tuned=False),
    lambda: IndexedJob(tuned=True),
    lambda: JobSet(tuned=False),
    lambda: JobSet(tuned=True),
    lambda: TFJob(tuned=False),
    lambda: TFJob(tuned=True),
)
METADATA = f"{JSON};as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
LIMIT_SECONDS = 300.0  # some make 20 pods a second
SETTLE_SECONDS = 3.0  # for what is written after the pods are there
WRITES = re.compile(
    r'^apiserver_request_total\{(?=.*verb="(?:POST|PUT|PATCH|DELETE)")(?!.*resource="leases").* (\S+)$', re.M
)


@dataclass(frozen=True)
class Cost:
    """Of making pods."""

    pods_a_second: float
    first_seconds: float  # from the request to the first pod
    cpu_ms: float  # for each pod
    server_ms: float  # of the API server and etcd, for each pod
    writes: float  # for each pod


def rows() -> Iterator[str]:
    """The table, row by row; controllers take turns."""
    yield "| pods | made by | pods a second | first after | CPU a pod | of API server and etcd | writes a pod |"
    yield "|---|---|---|---|---|---|---|"
    for gangs, asked in GANGS.items():
        found = defaultdict(list)
        for turn in range(REPEATS):
            for controller in (make() for make in CONTROLLERS):
                if turn == 0 or not controller.limited:
                    found[controller.name].append(asyncio.run(cost(controller, asked)))
        for name, costs in found.items():
            middle = Cost(*map(statistics.median, zip(*map(astuple, costs), strict=True)))
            yield (
                f"| {gangs} | {name} | {middle.pods_a_second:.0f} | {middle.first_seconds:.2f} s "
                f"| {middle.cpu_ms:.2f} ms | {middle.server_ms:.1f} ms | {middle.writes:.2f} |"
            )
    beside, alone = map(statistics.median, zip(*(asyncio.run(fairness()) for _ in range(REPEATS)), strict=True))
    yield f"\nThe first pod of a training of 10 takes {beside:.2f} s while 1,000 others are made, and {alone:.2f} s alone."


@asynccontextmanager
async def at_work(controller: Controller) -> AsyncIterator[tuple[Admin, Sequence[int]]]:
    """A new API server, on which it has made its first pods; and its process ids."""
    with tempfile.TemporaryDirectory() as folder, ControlPlane(Path(folder)) as plane, ExitStack() as started:
        async with plane.admin() as admin:
            await admin.create("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
            await controller.define(admin)
            processes = controller.start(plane, Path(folder))
            started.callback(controller.end)
            try:
                await made(controller, admin, {"before": 2})
            except TimeoutError as error:
                logs = [file.read_text(errors="replace")[-2000:] for file in Path(folder).glob("*.log")]
                raise RuntimeError(f"{controller.name} makes no pods:\n" + "\n\n".join(logs)) from error
            await asyncio.sleep(SETTLE_SECONDS)
            yield admin, processes


async def cost(controller: Controller, gangs: Mapping[str, int]) -> Cost:
    """Have these pods made on a new API server."""
    async with at_work(controller) as (admin, processes):
        seconds, writes = sum(map(cpu_seconds, processes)), await all_writes(admin)
        served = server_seconds()
        first, last, asked = await made(controller, admin, gangs)
        await asyncio.sleep(SETTLE_SECONDS)
        pods, served = sum(gangs.values()), server_seconds() - served
        seconds, writes = sum(map(cpu_seconds, processes)) - seconds, await all_writes(admin) - writes
        return Cost(pods / last, first, seconds * 1000 / pods, served * 1000 / pods, (writes - asked) / pods)


async def fairness() -> tuple[float, float]:
    """Seconds until the first pod of a small training: beside a large one in its namespace, and alone."""
    operator = Paceline()

    async def first_pod(name: str, pods: int) -> float:
        begun = time.perf_counter()
        await operator.ask(admin, {name: pods})
        while await admin.get(f"{PODS}/{name}-ps-0") is None:
            await asyncio.sleep(0.01)
        return time.perf_counter() - begun

    async with at_work(operator) as (admin, _), asyncio.timeout(LIMIT_SECONDS):
        alone = await first_pod("alone", 10)
        await first_pod("large", 1000)
        return await first_pod("beside", 10), alone


async def made(controller: Controller, admin: Admin, gangs: Mapping[str, int]) -> tuple[float, float, int]:
    """Ask for these pods; gives the seconds until the first and the last are there, and what `ask` does."""
    version = (await admin.call("GET", PODS, query={"limit": "1"}))["metadata"]["resourceVersion"]
    begun, missing, first = time.perf_counter(), sum(gangs.values()), None
    async with asyncio.timeout(LIMIT_SECONDS), asyncio.TaskGroup() as group:
        asking = group.create_task(controller.ask(admin, gangs))
        while missing:  # the API server ends a watch that reads too slowly, as where pods come fastest
            async for event in admin.watch(PODS, version, METADATA):
                missing -= event["type"] == "ADDED"
                version, first = event["object"]["metadata"]["resourceVersion"], first or time.perf_counter() - begun
                if not missing:
                    break
        last = time.perf_counter() - begun
    return first or 0.0, last, asking.result()


async def all_writes(admin: Admin) -> float:
    """How many the API server has carried out, or refused, but for those of leases."""
    return sum(map(float, WRITES.findall(await admin.text("/metrics"))))


def server_seconds() -> float:
    """The processor time that the API server and etcd have taken, of which this process has started one each."""
    return sum(
        cpu_seconds(child.pid) for child in psutil.Process().children() if child.name() in ("kube-apiserver", "etcd")
    )


def cpu_seconds(process: int) -> float:
    """The processor time that it has taken, in its own code and in the kernel."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:13])) / os.sysconf("SC_CLK_TCK")
