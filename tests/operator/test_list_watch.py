"""The pod watch delivers every pod despite API server faults and malformed pods."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
from aiohttp import web

from paceline_operator.kubernetes_api import http_client
from paceline_operator.kubernetes_api.cluster import PART, Cluster
from paceline_operator.kubernetes_api.http_client import PAGE_BYTES
from paceline_operator.observability.metrics import Metrics
from paceline_operator.watches import list_watch
from paceline_operator.watches.list_watch import ListWatch
from tests.operator.api import Object, failure, serving_at

Answer = Callable[[web.Request], Awaitable[web.StreamResponse]]


def a_pod(name: str, version: int) -> Object:
    return {"metadata": {"name": name, "uid": name, "resourceVersion": str(version)}}


def lists(version: int, *pods: Object, more: str = "") -> Answer:
    """Return a handler that answers with a list, or one page of it."""

    async def answer(request: web.Request) -> web.StreamResponse:
        assert "watch" not in request.query
        assert request.query["limit"] == str(PART)
        return web.json_response({"metadata": {"resourceVersion": str(version), "continue": more}, "items": pods})

    return answer


def streams(after: int, *lines: Any, breaks: bool = False) -> Answer:
    """Return a handler that streams events after a version, then ends or breaks the connection."""

    async def answer(request: web.Request) -> web.StreamResponse:
        assert (request.query["watch"], request.query["resourceVersion"]) == ("true", str(after))
        response = web.StreamResponse()
        await response.prepare(request)
        for line in lines:
            await response.write((line if isinstance(line, str) else json.dumps(line)).encode() + b"\n")
        if breaks:
            assert request.transport is not None
            request.transport.abort()
        return response

    return answer


def event(kind: str, name: str, version: int) -> Object:
    return {"type": kind, "object": a_pod(name, version)}


async def refuses(_: web.Request) -> web.StreamResponse:
    return failure(500, "InternalError", "etcd has no leader")


async def gone(_: web.Request) -> web.StreamResponse:
    return failure(410, "Expired", "the list is too old")


LARGE = a_pod("a", 6) | {"spec": {"hostname": "<" * (5 << 20)}}  # a line that aiohttp does not read
EXPIRED = {"type": "ERROR", "object": {"kind": "Status", "code": 410, "reason": "Expired", "message": "too old"}}
A, B = a_pod("a", 1), a_pod("b", 2)


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([lists(5, A, more="next"), lists(5, B), streams(5, event("DELETED", "a", 6))], ["a 1", "b 2", "DELETED a 6"]),
        (
            [lists(5, A), streams(5, event("MODIFIED", "a", 6)), streams(6, event("MODIFIED", "a", 7))],
            ["a 1", "MODIFIED a 6", "MODIFIED a 7"],
        ),
        ([lists(5), streams(5, event("BOOKMARK", "", 9)), streams(9, event("ADDED", "b", 10))], ["ADDED b 10"]),
        (
            [lists(5), streams(5, event("ADDED", "a", 6), breaks=True), streams(6, event("ADDED", "b", 7))],
            ["ADDED a 6", "ADDED b 7"],
        ),
        ([lists(5), streams(5, EXPIRED), lists(8, B), streams(8, event("ADDED", "a", 9))], ["b 2", "ADDED a 9"]),
        ([lists(5), gone, lists(8, B), streams(8, event("ADDED", "a", 9))], ["b 2", "ADDED a 9"]),
        (
            [lists(5, A, more="next"), gone, lists(8, A), streams(8, event("ADDED", "b", 9))],
            ["a 1", "a 1", "ADDED b 9"],
        ),
        ([refuses, lists(5), refuses, streams(5, event("ADDED", "a", 6))], ["ADDED a 6"]),
        ([lists(5), streams(5, "<html>"), streams(5, event("ADDED", "a", 6))], ["ADDED a 6"]),
        (
            [lists(5), streams(5, {"type": "ADDED", "object": LARGE}, event("ADDED", "b", 7))],
            ["ADDED a 6", "ADDED b 7"],
        ),
        (
            [lists(5), streams(5, {"type": "ADDED"}), lists(8, B), streams(8, event("ADDED", "a", 9))],
            ["b 2", "ADDED a 9"],
        ),
        (
            [lists(5, a_pod("odd", 1), B), streams(5, event("ADDED", "odd", 6), event("ADDED", "a", 7))],
            ["b 2", "ADDED a 7"],
        ),
    ],
    ids=[
        "a list in parts",
        "a watch that ends",
        "a bookmark",
        "a broken connection",
        "an old version",
        "refused as old",
        "a list that is too old",
        "errors",
        "no JSON",
        "a large pod",
        "no event",
        "an odd pod",
    ],
)
def test_watch_delivers_every_pod_despite_faults(
    answers: Sequence[Answer], expected: Sequence[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_watch, "FIRST_PAUSE_SECONDS", 0.0)
    waiting, received, over = iter(answers), list[str](), asyncio.Event()

    async def handle(request: web.Request) -> web.StreamResponse:
        answer = next(waiting, None)
        if answer is None:
            over.set()
            await asyncio.Event().wait()
        assert answer is not None, "it waits until it is cancelled"
        return await answer(request)

    def tell(kind: str | None, pod: Object) -> None:
        name, version = pod["metadata"]["name"], pod["metadata"]["resourceVersion"]
        if name == "odd":
            raise KeyError("status")
        received.append(f"{kind + ' ' if kind else ''}{name} {version}")

    async def main() -> None:
        async with serving_at(handle) as api:
            watching = asyncio.create_task(ListWatch(Cluster(api, Metrics()), "Pod", None, tell).run())
            async with asyncio.timeout(30):
                await over.wait()
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    asyncio.run(main())
    assert received == list(expected)


def test_watch_can_be_limited_to_one_namespace() -> None:
    paths, over = list[str](), asyncio.Event()

    async def handle(request: web.Request) -> web.StreamResponse:
        paths.append(request.path)
        over.set()
        return web.json_response({"metadata": {"resourceVersion": "1"}, "items": None})

    async def main() -> None:
        async with serving_at(handle) as api:
            watching = asyncio.create_task(ListWatch(Cluster(api, Metrics()), "Pod", "team", lambda *_: None).run())
            await over.wait()
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    asyncio.run(main())
    assert paths[0] == "/api/v1/namespaces/team/pods"


@pytest.mark.parametrize("more", ["", "next"], ids=["after a whole list", "after a part of the first"])
def test_relist_signals_possibly_missed_deletions(more: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(list_watch, "FIRST_PAUSE_SECONDS", 0.0)
    answers, missed, received = iter([lists(5, A, more=more), gone, lists(8, B)]), asyncio.Event(), list[str]()

    async def handle(request: web.Request) -> web.StreamResponse:
        answer = next(answers, None)
        return await answer(request) if answer else await asyncio.Event().wait()  # type: ignore[return-value]

    def tell(_: str | None, pod: Object) -> None:
        assert not missed.is_set()
        received.append(pod["metadata"]["name"])

    async def main() -> None:
        async with serving_at(handle) as api:
            watching = asyncio.create_task(ListWatch(Cluster(api, Metrics()), "Pod", None, tell, missed.set).run())
            async with asyncio.timeout(30):
                await missed.wait()
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    asyncio.run(main())
    assert received == ["a", "b"]


def test_idle_watch_reconnects_without_delay_or_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A backoff after each idle timeout would delay the detection of a failed pod by up to 15 s."""
    monkeypatch.setattr(http_client, "SILENT_SECONDS", 0.01)
    monkeypatch.setattr(list_watch, "FIRST_PAUSE_SECONDS", 600.0)
    watches = asyncio.Queue[None]()

    async def handle(request: web.Request) -> web.StreamResponse:
        if "watch" not in request.query:
            return await lists(5)(request)
        watches.put_nowait(None)
        return await asyncio.Future()

    async def main() -> None:
        async with serving_at(handle) as api, asyncio.timeout(30):
            watching = asyncio.create_task(ListWatch(Cluster(api, Metrics()), "Service", None, lambda *_: None).run())
            for _ in range(3):
                await watches.get()
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)

    asyncio.run(main())
    assert not [record for record in caplog.records if record.name == "paceline.operator"]


def test_cancelled_inner_call_does_not_end_the_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    """On exit, kopf cancels every task that started after it, including one inside our own call."""
    monkeypatch.setattr(list_watch, "FIRST_PAUSE_SECONDS", 0.0)

    class Cut(Cluster):
        calls = 0

        async def in_parts(self, *_: Any) -> Any:
            self.calls += 1
            if self.calls == 1:
                inner = asyncio.create_task(asyncio.sleep(60))
                inner.cancel()
                await inner
            over.set()
            await asyncio.Event().wait()
            yield [], "1"

    over = asyncio.Event()

    async def main() -> None:
        watching = asyncio.create_task(ListWatch(Cut(None, Metrics()), "Pod", None, lambda *_: None).run())  # type: ignore[arg-type]
        async with asyncio.timeout(30):
            await over.wait()
        watching.cancel()
        assert [type(result) for result in await asyncio.gather(watching, return_exceptions=True)] == [
            asyncio.CancelledError
        ]

    asyncio.run(main())


@pytest.mark.parametrize(
    "size",
    [PAGE_BYTES // 10, pytest.param(PAGE_BYTES + 1, marks=pytest.mark.slow)],
    ids=["large", "larger than a page"],
)
def test_list_page_size_adapts_to_pod_size(size: int) -> None:
    pods = [a_pod(str(n), n) | {"spec": {"hostname": "x" * size * (n < 12)}} for n in range(500)]

    async def handle(request: web.Request) -> web.StreamResponse:
        first = int(request.query.get("continue", "0"))
        after = first + int(request.query["limit"])
        metadata = {"resourceVersion": "1", "continue": str(after) if after < len(pods) else ""}
        return web.json_response({"metadata": metadata, "items": pods[first:after]})

    async def main() -> list[list[Object]]:
        async with serving_at(handle) as api:
            return [items async for items, _ in Cluster(api, Metrics()).in_parts("Pod", None)]

    pages = asyncio.run(main())
    assert [pod for page in pages for pod in page] == [a_pod(str(n), n) | {"spec": {}} for n in range(len(pods))]
    assert len(pages[0]) <= max(1, PAGE_BYTES // size)
    assert max(map(len, pages)) == PART
