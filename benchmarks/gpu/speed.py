"""Measure a step of Paceline's ring and servers, relative to DDP, for two workers and a Llama with 130M parameters."""

import statistics
from collections.abc import Iterator

from benchmarks.gpu.jobs import GPUS, NOTE_ON_TWO_WORKERS, plain, under_paceline
from benchmarks.step_runs import by_turns

MODEL = "130M 8 1024"
WARM_UP_STEPS = 12
TURNS = 7
STEPS = 3
RING = {"topology": "AllReduce", "allReduce": {"backend": "NCCL" if GPUS else "Gloo"}}
SERVERS = {"topology": "ParameterServer", "parameterServer": {"replicas": 2}}
# Each system's fields of the manifest, its baseline's option, and the target for the ratio of their steps.
SYSTEMS = {
    f"ring, beside DDP on {RING['allReduce']['backend']}": (RING, "", 1.0),
    "two servers with TLS, beside DDP on gloo": (SERVERS, "--gloo", 1.3),
}


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| system | step, ms | of DDP's time | range | target |"
    yield "|---|---|---|---|---|"
    for name, (spec, option, target) in SYSTEMS.items():
        with (
            plain(f"{MODEL} DDP {option}", 2) as ddp,
            under_paceline(f"{MODEL} distribute", 2, "Paceline", **spec) as run,
        ):
            for each in (ddp, run):
                each.turn(WARM_UP_STEPS)
            seconds, ratios = by_turns(run, ddp, TURNS, STEPS)
        spread = f"{statistics.median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f}"
        yield f"| {name} | {1e3 * seconds:.0f} | {spread} | {target} |"
    yield NOTE_ON_TWO_WORKERS
