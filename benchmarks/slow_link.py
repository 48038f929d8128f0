"""Step rate of ResNet-50's shapes when each process, or each pod, has a 1 Gbit/s link in its own network namespace."""

import os
import statistics
from collections.abc import Iterator

from benchmarks.networks import switched
from benchmarks.shaped_models import PROFILES
from benchmarks.step_runs import Run, System, Workload, started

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
PODS = Workload("ResNet-50", workers=8, workers_per_pod=4, servers=2)
POD_RATES = (BITS_PER_SECOND, BITS_PER_SECOND / 4)  # On a small machine, the CPUs limit the faster link.
REDUCED = System("paceline", "ParameterServer", tls=True, reduces_in_pod=True)
POD_BASELINES = {"Synchronous": System("paceline", "ParameterServer", tls=True), "DDP": System("ddp")}


def allowed_seconds(topology: str) -> float:
    """Return the shortest exact step: the forward pass, which no transfer can overlap, and the busiest link's bytes.

    A ring sends and receives at once. A server receives all gradients before it sends the first weights.
    """
    profile = PROFILES[WORKLOAD.model]
    workers = WORKLOAD.workers
    copies = 2 * (workers - 1) / workers if topology == "AllReduce" else 2 * workers
    return profile.seconds / 3 + 8 * copies * profile.nbytes / (BITS_PER_SECOND * PAYLOAD)


def rows() -> Iterator[str]:
    """Yield the tables."""
    if os.geteuid():
        yield "skipped: network namespaces need root"
        return
    yield from encoding_rows()
    yield ""
    yield from pod_rows()


def pod_rows() -> Iterator[str]:
    """Yield the table for pods whose workers share a link. `reduceInPod` takes turns with one baseline after another.

    Two of these trainings need 13 GiB of memory together.
    """
    yield "| link, Mbit/s | system | step, ms | on a pod's link, MB | largest worker, MiB | CPU per step, ms |"
    yield "|---|---|---|---|---|---|"
    for rate in POD_RATES:
        with switched(PODS.servers + PODS.pods, rate) as hosts, started(REDUCED, PODS, hosts) as reduced:
            for name, system in POD_BASELINES.items():
                with started(system, PODS, hosts) as baseline:
                    runs = {name: baseline, f"reduceInPod beside {name}": reduced}
                    turns = [[_turn(run, hosts[-1].interface) for run in runs.values()] for _ in range(REPEATS)]
                    for (label, run), own in zip(runs.items(), zip(*turns, strict=True), strict=True):
                        seconds, nbytes, cpu_seconds = map(statistics.median, zip(*own, strict=True))
                        usage = run.usage("worker")
                        assert usage is not None, "every system has workers"
                        yield (
                            f"| {rate / 1e6:.0f} | {label} | {1e3 * seconds:.0f} | {nbytes / 1e6:.0f} | "
                            f"{usage.peak_bytes >> 20} | {1e3 * cpu_seconds:.0f} |"
                        )


def _turn(run: Run, interface: str) -> tuple[float, float, float]:
    """Make a turn, and return a step's seconds, its bytes on the first pod's link, and all processes' CPU seconds."""

    def counters() -> tuple[float, float]:
        return run.link_bytes("worker-0", interface), run.cpu_seconds("worker") + run.cpu_seconds("server")

    before = counters()
    seconds = run.turn(STEPS)
    nbytes, cpu_seconds = ((now - earlier) / STEPS for now, earlier in zip(counters(), before, strict=True))
    return seconds, nbytes, cpu_seconds


def encoding_rows() -> Iterator[str]:
    """Yield the table of the encodings, with a link for each process."""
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
