"""The operator restarts pods in place over real connections to simulated entrypoints."""

import asyncio
import base64
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from paceline_core.lifecycle import signatures
from paceline_operator.inputs import pod_view
from paceline_operator.kubernetes_api import pod_links
from paceline_operator.objects import credentials, labels
from tests.operator.api import KEY, Api, Operator, run, running
from tests.support.entrypoints import Entrypoint, Entrypoints

GROUP = "scheduling.k8s.io/group-name"
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@asynccontextmanager
async def linking(operator: Operator, handle: Handler, patch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    patch.setattr(pod_links, "LINK_PORT", server.sockets[0].getsockname()[1])
    task = asyncio.create_task(operator.links.run())
    await asyncio.sleep(0)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        server.close()


def links(api: Api, operator: Operator) -> pod_links.Links:
    return operator.links.follow(KEY, [pod_view.pod(pod) for pod in api.pods.values()], releases=False)


async def until(api: Api, operator: Operator, entrypoints: Entrypoints, holds: Callable[[], Any]) -> None:
    """Reconcile, and deliver the orders."""
    async with asyncio.timeout(60):
        while not holds():
            await operator.reconcile(1)
            for pod in api.pods.values():
                if entrypoint := entrypoints.by_uid.get(pod["metadata"]["uid"]):
                    entrypoint.obey(pod)
            await asyncio.sleep(0.02)


@asynccontextmanager
async def training(api: Api, operator: Operator, patch: pytest.MonkeyPatch) -> AsyncIterator[Entrypoints]:
    await running(api, operator)
    entrypoints = Entrypoints()
    for name, pod in api.pods.items():
        released = lambda code, name=name: api.end(name, code=code)  # noqa: E731
        entrypoints.by_uid[pod["metadata"]["uid"]] = Entrypoint(pod, released)
    async with linking(operator, entrypoints.handle, patch):
        await until(api, operator, entrypoints, lambda: len(links(api, operator).linked) == len(api.pods))
        yield entrypoints


def uids(api: Api) -> dict[str, str]:
    return {name: pod["metadata"]["uid"] for name, pod in api.pods.items()}


def has_restarted(api: Api) -> bool:
    return (api.status()["attempt"], api.status()["formed"]) == (1, True)


def test_lost_server_joins_the_gang_of_the_kept_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(api: Api, client: Any) -> None:
        api.create(gang={"scheduler": "Volcano"})
        operator = Operator(client)
        async with training(api, operator, monkeypatch) as entrypoints:
            before = uids(api)
            (group,) = api.others["podgroups"]
            del api.pods["digits-ps-0"]
            await until(api, operator, entrypoints, lambda: has_restarted(api))
        assert {name for name, uid in uids(api).items() if uid != before[name]} == {"digits-ps-0"}
        assert {pod["metadata"]["labels"][labels.ATTEMPT] for pod in api.pods.values()} == {"1"}
        assert {pod["metadata"]["annotations"][GROUP] for pod in api.pods.values()} == {group}
        assert list(api.others["podgroups"]) == [group]
        assert (api.status()["inPlaceRestarts"], operator.cache.pod_edits(KEY)) == (1, 0)
        assert api.status()["goodput"]["stage"] == "restart"

    run(test)


def test_pods_are_recreated_if_the_operator_may_not_change_them(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(api: Api, client: Any) -> None:
        api.create()
        api.may_patch = False
        operator = Operator(client)
        async with training(api, operator, monkeypatch) as entrypoints:
            before = uids(api)
            entrypoints.by_uid[before["digits-worker-1"]].exits(1)
            await until(api, operator, entrypoints, lambda: has_restarted(api))
        assert set(before.values()).isdisjoint(uids(api).values())
        assert api.status()["restarts"] == 1

    run(test)


def test_failed_training_lets_the_waiting_pod_exit_and_keeps_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(api: Api, client: Any) -> None:
        api.create(runPolicy={"backoffLimit": 0})
        operator = Operator(client)
        async with training(api, operator, monkeypatch) as entrypoints:
            failed = api.pods["digits-worker-1"]
            entrypoints.by_uid[failed["metadata"]["uid"]].exits(7)
            await until(api, operator, entrypoints, lambda: failed["status"]["phase"] == "Failed")
            await operator.reconcile()
        assert (api.status()["reason"], list(api.pods)) == ("ExitCode", ["digits-worker-1"])

    run(test)


@pytest.mark.parametrize(
    "answer", [b"", b"HTTP/1.1 400\n", b'{"attempt": 0, "exit": {"code": -1}}\n', b"[" * 10_000 + b"\n", b"x" * 100_000]
)
def test_pod_with_an_invalid_report_has_no_link(monkeypatch: pytest.MonkeyPatch, answer: bytes) -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(answer)
        writer.close()

    async def test(api: Api, client: Any) -> None:
        api.create()
        operator = Operator(client)
        await running(api, operator)
        async with linking(operator, handle, monkeypatch):
            await until(api, operator, Entrypoints(), lambda: not links(api, operator).is_linking)
            assert links(api, operator) == pod_links.Links()

    run(test)


def test_one_namespace_gets_half_of_the_links(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(api: Api, client: Any) -> None:
        api.create()
        operator = Operator(client)
        operator.links._most = 4
        await running(api, operator)
        entrypoints = Entrypoints()
        entrypoints.by_uid = {pod["metadata"]["uid"]: Entrypoint(pod) for pod in api.pods.values()}
        async with linking(operator, entrypoints.handle, monkeypatch):
            await until(api, operator, entrypoints, lambda: len(links(api, operator).linked) >= 2)
            assert operator.links._counts == {KEY.namespace: 2}
            operator.links.forget(KEY)
            assert not operator.links._counts

    run(test)


def test_new_operator_authenticates_its_first_link_with_the_key_that_the_pods_have(monkeypatch):
    greetings = {}

    async def handle(reader, writer):
        uid = (await reader.readline()).strip()
        greetings.setdefault(uid, (await reader.readline()).strip())
        writer.close()

    async def test(api, client):
        api.create()
        await running(api, Operator(client))
        operator = Operator(client)
        async with linking(operator, handle, monkeypatch):
            await until(api, operator, Entrypoints(), lambda: len(greetings) == len(api.pods))
        for pod in api.pods.values():
            variables = {each["name"]: each for each in pod["spec"]["containers"][0]["env"]}
            source = variables[signatures.KEY_VARIABLE]["valueFrom"]["secretKeyRef"]
            key = base64.b64decode(api.others["secrets"][source["name"]]["data"][source["key"]]).decode()
            uid = pod["metadata"]["uid"].encode()
            assert greetings[uid] == signatures.link_password(key, uid)

    run(test)


def test_signing_key_is_random_and_outlasts_new_certificates():
    first, other = (credentials.with_signing_key({"data": {}}, None) for _ in range(2))
    assert credentials.signing_key(first) != credentials.signing_key(other)
    assert credentials.with_signing_key({"data": {}}, first) == first
