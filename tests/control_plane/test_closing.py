"""The servers of these tests leave no connection behind, whenever they are closed."""

import asyncio
import gc
import socket

import pytest
from aiohttp import web

from tests.control_plane.proxy import close


@pytest.mark.parametrize("turns", range(6))
def test_a_server_is_closed_while_it_accepts(turns: int, recwarn: pytest.WarningsRecorder) -> None:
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
