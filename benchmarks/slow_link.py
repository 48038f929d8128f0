"""Step rate of ResNet-50's shapes when each process has a 1 Gbit/s link in its own network namespace."""

import os
import statistics
from collections.abc import Iterator

from benchmarks.networks import switched
from benchmarks.shaped_models import PROFILES
from benchmarks.step_runs import System, Workload, started

REPEATS = 3
STEPS = 2
BITS_PER_SECOND = 1e9
PAYLOAD = 1448 / 1514  # TCP's share of an Ethernet frame.
WORKLOAD = Workload("ResNet-50")
ENCODINGS = ("Float32", "BFloat16", "Int8")
SYSTEMS = {
    "DDP": [System("ddp", encoding=encoding) for encoding in ENCODINGS[:2]],
    "AllReduce": [System("paceline", tls=True, encoding=encoding) for encoding in ENCODINGS],
    "server, TLS": [System("paceline", "ParameterServer", tls=True, encoding=encoding) for encoding in ENCODINGS],
    "server, bare sockets": [System("bare", "ParameterServer")],
}


def allowed_seconds(topology: str) -> float:
    """Return the shortest exact step: the forward pass, which no transfer can overlap, and the busiest link's bytes.

    A ring sends and receives at once. A server receives all gradients before it sends the first weights.
    """
    profile = PROFILES[WORKLOAD.model]
    workers = WORKLOAD.workers
    copies = 2 * (workers - 1) / workers if topology == "AllReduce" else 2 * workers
    return profile.seconds / 3 + 8 * copies * profile.nbytes / (BITS_PER_SECOND * PAYLOAD)


def rows() -> Iterator[str]:
    """Yield the table."""
    if os.geteuid():
        yield "skipped: network namespaces need root"
        return
    yield "| system | encoding | step, ms | of the rate that the link allows | of Float32 |"
    yield "|---|---|---|---|---|"
    with switched(1 + WORKLOAD.workers, BITS_PER_SECOND) as hosts:
        for name, systems in SYSTEMS.items():
            exact = None
            for system in systems:
                with started(system, WORKLOAD, hosts) as run:
                    seconds = statistics.median(run.turn(STEPS) for _ in range(REPEATS))
                exact = exact or seconds
                share = allowed_seconds(system.topology) / seconds
                yield f"| {name} | {system.encoding} | {1e3 * seconds:.0f} | {share:.2f} | {exact / seconds:.2f} |"
