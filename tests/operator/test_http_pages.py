"""The operator's HTTP pages, and those of trainings that it polls, on IPv4 and IPv6."""

import asyncio
import socket
import threading
from collections.abc import Iterator

import aiohttp
import pytest
from kubernetes.aio import client
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from paceline_operator.observability import http_pages
from paceline_operator.observability.metrics import Metrics
from paceline_operator.watches.watch_health import OperatorHealth
from tests.operator.api import Api, Operator, answer, run, running


def test_operator_serves_on_ipv4_and_ipv6() -> None:
    async def main() -> list[int]:
        metrics = Metrics()
        runner = await http_pages.serve(":0", metrics, OperatorHealth(metrics))
        try:
            async with aiohttp.ClientSession() as session:
                addresses = [f"[{a[0]}]:{a[1]}" if ":" in a[0] else f"{a[0]}:{a[1]}" for a in runner.addresses]
                return [(await session.get(f"http://{address}/healthz")).status for address in addresses]
        finally:
            await runner.cleanup()

    assert asyncio.run(main()) == [200] * (2 if socket.has_dualstack_ipv6() else 1)


def test_training_is_polled_at_an_ipv6_address() -> None:
    if not socket.has_dualstack_ipv6():
        pytest.skip("machine: no IPv6")

    async def test(api: Api, api_client: client.ApiClient) -> None:
        operator = Operator(api_client)
        api.create()
        await running(api, operator)
        server = api.pods["digits-ps-0"]
        server["status"]["podIP"] = "::1"
        api.answer = answer(20)
        await operator.reconcile(1)
        await operator.poll_until_step(20)

    run(test)


def test_status_polls_keep_no_connection_open() -> None:
    """There may be more trainings than the limit on open files, which is 1,024 by default."""

    async def test(api: Api, api_client: client.ApiClient) -> None:
        api.create()
        await running(api, Operator(api_client))
        assert api.asked
        assert not api.kept_open

    run(test)


def test_slow_metrics_scrape_does_not_block_healthz() -> None:
    begun, can_exit = threading.Event(), threading.Event()

    class Many(Collector):
        def collect(self) -> Iterator[Metric]:
            begun.set()
            assert can_exit.wait(10), "the event loop waits for this"
            yield from ()

    async def main() -> int:
        metrics = Metrics()
        metrics.registry.register(Many())
        runner = await http_pages.serve("127.0.0.1:0", metrics, OperatorHealth(metrics))
        try:
            async with aiohttp.ClientSession(f"http://127.0.0.1:{runner.addresses[0][1]}") as session:
                scrape = asyncio.ensure_future(session.get("/metrics"))
                await asyncio.to_thread(begun.wait, 10)
                await session.get("/healthz")
                can_exit.set()
                return (await scrape).status
        finally:
            await runner.cleanup()

    assert asyncio.run(main()) == 200
