"""The test servers leak no connections, whenever they are closed."""

import asyncio
import gc
import os
import socket

import pytest
from aiohttp import web

from tests.control_plane.proxy import close
from tests.control_plane.simulated_training import StatusPages


@pytest.mark.parametrize("turns", range(6))
def test_closing_a_server_during_accept_leaks_nothing(turns: int, recwarn: pytest.WarningsRecorder) -> None:
    async def main() -> None:
        runner = web.AppRunner(web.Application(), shutdown_timeout=0)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        with socket.create_connection(runner.addresses[0]):
            for _ in range(turns):
                await asyncio.sleep(0)
            await close(runner)

    asyncio.run(main())
    gc.collect()  # which warns of what is not closed
    assert [str(warning.message) for warning in recwarn] == []


@pytest.mark.parametrize("turns", range(12))
def test_cancelling_the_fake_kubelet_leaks_no_sockets(turns: int, recwarn: pytest.WarningsRecorder) -> None:
    metadata = {"namespace": "team", "name": "digits-ps-0", "uid": "1"}
    address = f"127.0.{os.getpid() % 256}.{turns + 2}"  # those of simulated pods are in other networks
    pod = {"metadata": metadata, "status": {"phase": "Running", "podIP": address}}

    async def begin_and_end(pages: StatusPages) -> None:
        await pages.update(pod, {("team", "digits-ps-0"): pod})
        await pages.update(pod, {})

    async def main() -> None:
        pages = StatusPages()
        kubelet = asyncio.create_task(begin_and_end(pages))
        for _ in range(turns):
            await asyncio.sleep(0)
        kubelet.cancel()
        await asyncio.wait([kubelet])
        await pages.end()

    asyncio.run(main())
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []
