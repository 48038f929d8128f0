"""Helpers for control_plane/test_hostile_trainings.py and the tests that build on it."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

from paceline_operator.kubernetes_api.status_poller import BYTES
from paceline_operator.objects import labels
from tests.control_plane.admin import Object, Refused
from tests.control_plane.kubelet import path
from tests.control_plane.life import Life
from tests.control_plane.operated import Operated
from tests.operator.builders import a_spec

EACH = 4  # trainings of each kind
DEPTH, LARGE_BYTES, EVENTS, EDITS = 1000, 32 << 20, 2000, 6
EVENT_SECONDS = 0.02  # between two events of one
PAUSE_SECONDS = 0.5  # between two deeds of one: an API server that has no time left for anybody is not tested here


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
