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
    """Return a mapping nested to this depth."""
    value: Any = {}
    for _ in range(depth):
        value = {key: value}
    return value


class Hostile(Life):
    """A training whose owner misbehaves until `over` is set."""

    over = False

    async def begin(self, change: Callable[[Object], None] = lambda _: None) -> None:
        """Create the training with `change` applied to its manifest, unless the API server rejects it."""
        about = {"apiVersion": f"{labels.GROUP}/{labels.VERSION}", "kind": labels.KIND, "metadata": {"name": self.name}}
        training: Object = {**about, "spec": a_spec(strategy="Asynchronous", runPolicy={"backoffLimit": 1000})}
        change(training)
        with suppress(Refused):
            await self.admin.create(self._folder, training)


async def deep(training: Hostile) -> None:
    """Nest the pod template a thousand levels deep."""

    def change(training: Object) -> None:
        training["spec"]["workers"]["template"]["spec"]["affinity"] = nested(DEPTH)

    await training.begin(change)


async def talks(training: Hostile) -> None:
    """Serve a status of 32 MiB, or for every other training one at the size limit."""
    size = LARGE_BYTES if len(training.kubelet.pages.odd) % 2 else BYTES
    training.kubelet.pages.odd[training.name] = b"[" + b"[]," * (size // 3) + b"[]]"
    await training.begin()


async def edits(training: Hostile) -> None:
    """Edit labels and the status continuously."""
    await training.begin()
    turn = 0
    while not training.over:
        turn += 1
        with suppress(Refused, KeyError):
            await training.admin.change(
                f"{training.path}/status", {"status": {"attempt": turn, "message": "x" * 100_000}}
            )
            await training.admin.change(
                path(training.pod("worker-0")), {"metadata": {"labels": {labels.ATTEMPT: str(turn)}}}
            )
        await asyncio.sleep(PAUSE_SECONDS)


async def fails(training: Hostile) -> None:
    """Fail every pod immediately, with a termination message that is expensive to parse."""
    await training.begin()
    while not training.over:
        for pod in training.pods():
            with suppress(Refused):
                await training.kubelet.end(pod, 1, "[" * 4096)
        await asyncio.sleep(PAUSE_SECONDS)


async def warns(training: Hostile) -> None:
    """Create thousands of events about one pod."""
    await training.begin()
    for turn in range(EVENTS):
        if training.over:
            return
        about = {"kind": "Pod", "namespace": training.namespace, "name": f"{training.name}-worker-0"}
        event = {"metadata": {"name": f"{training.name}-{turn}"}, "involvedObject": about, "message": "x" * 1000}
        with suppress(Refused):
            await training.admin.create(f"/api/v1/namespaces/{training.namespace}/events", {**event, "type": "Warning"})
        await asyncio.sleep(EVENT_SECONDS)


KINDS: Mapping[str, Callable[[Hostile], Awaitable[None]]] = {
    "deep": deep,
    "talks": talks,
    "edits": edits,
    "fails": fails,
    "warns": warns,
}


async def live(operated: Operated, name: str) -> float:
    """Run an honest training to its end, and return the seconds it took."""
    training, begun = Life(operated, "Asynchronous", name=name), time.perf_counter()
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
