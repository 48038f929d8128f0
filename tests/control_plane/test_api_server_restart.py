"""After an API server restart, the pods are untouched and the operator manages them again."""

import asyncio
from pathlib import Path

import pytest

from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import Life
from tests.control_plane.operated import nodes

pytestmark = pytest.mark.slow


def test_operator_watches_again_after_api_server_restart(plane: ControlPlane, tmp_path: Path) -> None:
    """The next resync is far away, so only a new watch can report the lost worker."""

    async def main() -> None:
        async with nodes(plane, tmp_path) as cluster, cluster.operated("restarted", RESYNC_SECONDS="600") as operated:
            training = Life(operated, "Asynchronous")
            await training.start()
            before = {pod["metadata"]["uid"] for pod in training.pods()}
            plane.end("kube-apiserver")
            plane.start_api_server()
            await asyncio.to_thread(plane.wait_for_api_server)
            assert {
                pod["metadata"]["uid"]
                for pod in await cluster.admin.items(f"/api/v1/namespaces/{operated.namespace}/pods")
            } == before
            await training.lose_a_worker()
            await training.succeed()

    asyncio.run(main())
