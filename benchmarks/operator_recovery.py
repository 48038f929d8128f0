"""How long the operator takes to replace a failed worker after its leader or the API server is lost, and under abuse.

On a real API server with simulated nodes. A life is a training's start, one replaced worker, and its end.
"""

import asyncio
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.control_plane.control_plane import ControlPlane
from tests.control_plane.life import Life
from tests.control_plane.operated import Nodes, nodes
from tests.support.control_plane_hostile_trainings import DEPTH, hostile_trainings, live
from tests.support.control_plane_leaders import two
from tests.support.control_plane_silent_watch import Silence

LIVES = 7


async def failover(how: signal.Signals, cluster: Nodes, folder: Path) -> str:
    """Time the replacement of a worker that fails as the leader gets this signal."""
    async with two(cluster.plane, cluster, folder) as (first, _, _):
        started = time.perf_counter()
        os.kill(first.operator.pid, how)
        await Life(first, "Asynchronous").lose_a_worker()
        seconds = time.perf_counter() - started
        first.operator.start()
    return f"| replacement after {how.name} to the leader | {seconds:.1f} s |"


async def api_server_restart(cluster: Nodes, _: Path) -> str:
    """Time the replacement of a worker that fails as the API server comes back."""
    async with cluster.operated("restarted") as operated:
        training = Life(operated, "Asynchronous")
        await training.start()
        cluster.plane.end("kube-apiserver")
        cluster.plane.start_api_server()
        await asyncio.to_thread(cluster.plane.wait_for_api_server)
        started = time.perf_counter()
        await training.lose_a_worker()
        return f"| replacement after an API server restart | {time.perf_counter() - started:.1f} s |"


async def silent_watch(cluster: Nodes, _: Path) -> str:
    """Time the replacement of a worker that fails as all watches fall silent."""
    async with cluster.operated("silent", RESYNC_SECONDS="600") as operated:
        silence = Silence()
        operated.proxy.event_faults.append(silence)
        training = Life(operated, "Asynchronous")
        await training.start()
        silence.begins = True
        started = time.perf_counter()
        await training.lose_a_worker()
        return f"| replacement after the watches fall silent | {time.perf_counter() - started:.1f} s |"


async def among_hostile(cluster: Nodes, _: Path) -> str:
    """Compare lives that share an operator with hostile trainings to simultaneous lives with their own operator."""
    async with cluster.operated("hostile") as shared, cluster.operated("apart") as apart, hostile_trainings(shared):
        lives = [await asyncio.gather(live(shared, f"honest-{n}"), live(apart, f"honest-{n}")) for n in range(LIVES)]
    among, beside = map(statistics.median, zip(*lives, strict=True))
    return f"| median life among 20 hostile trainings (with its own operator) | {among:.1f} s ({beside:.1f} s) |"


async def measured() -> list[str]:
    """Run each measurement on a new control plane."""
    failovers = [partial(failover, how) for how in (signal.SIGKILL, signal.SIGTERM)]
    found = []
    for measure in (*failovers, api_server_restart, silent_watch, among_hostile):
        with tempfile.TemporaryDirectory() as name, ControlPlane(Path(name)) as plane:
            async with nodes(plane, Path(name)) as cluster:
                found.append(await measure(cluster, Path(name)))
    return found


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    sys.setrecursionlimit(10 * DEPTH)  # One kind of hostile training is deeply nested.
    yield "| measurement | time |"
    yield "|---|---|"
    yield from asyncio.run(measured())
