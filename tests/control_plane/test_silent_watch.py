"""Watches that stay open but deliver nothing, as when a firewall drops the connection's state."""

import asyncio
from pathlib import Path

import pytest

from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import Life
from tests.control_plane.operated import nodes
from tests.support.control_plane_silent_watch import Silence

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_silent_watch_is_detected_and_restarted(plane: ControlPlane, tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(plane, tmp_path) as cluster, cluster.operated("silent", RESYNC_SECONDS="600") as operated:
            training, silence = Life(operated, "Asynchronous"), Silence()
            operated.proxy.event_faults.append(silence)
            await training.start()
            silence.begins = True
            await training.lose_a_worker()
            started = len(cluster.kubelet.begun)
            await cluster.kubelet.evict(training.pod("worker-1"))
            await training.until(lambda _: len(cluster.kubelet.begun) > started, "another")
            reasons = [event["object"].get("status", {}).get("reason") for event in silence.delivered]
            assert "Evicted" in reasons, "a new watch reported the eviction"

    asyncio.run(main())
