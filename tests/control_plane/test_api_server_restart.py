"""The API server goes away and comes back: pods stay as they are, and the operator looks after them again soon."""

import asyncio
import time
from pathlib import Path

import pytest

from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import Life
from tests.control_plane.operated import nodes

pytestmark = [pytest.mark.slow, pytest.mark.sweep]  # it measures time

BACK_SECONDS = 10.0  # after the API server


def test_the_operator_is_back_soon_after_the_api_server(plane: ControlPlane, tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(plane, tmp_path) as it, it.operated("restarted") as operated:
            training = Life(operated, "Asynchronous")
            await training.start()
            before = {pod["metadata"]["uid"] for pod in training.pods()}
            plane.end("kube-apiserver")
            plane.start_api_server()
            await asyncio.to_thread(plane.wait_for_api_server)
            back = time.monotonic()
            assert {
                pod["metadata"]["uid"] for pod in await it.admin.items(f"/api/v1/namespaces/{operated.namespace}/pods")
            } == before
            await training.lose_a_worker()
            assert time.monotonic() - back < BACK_SECONDS
            await training.succeed()

    asyncio.run(main())
