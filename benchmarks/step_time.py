"""Step time at real model sizes, relative to DistributedDataParallel, which takes turns with each system."""

import argparse
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from benchmarks.shaped_models import PROFILES, REAL
from benchmarks.step_runs import Run, System, Workload, by_turns, started

DDP = System("ddp")
OURS = {
    "AllReduce": System("paceline", tls=True),
    "recovery": System("paceline", tls=True, recovers=True),
    "Insecure": System("paceline", "ParameterServer"),
    "TLS": System("paceline", "ParameterServer", tls=True),
}
OTHERS = {
    "torchft": System("torchft"),  # benchmarks/peers.py says how to install it.
    "RPC": System("rpc"),
    "RPC-TCP": System("rpc", only_tcp=True),
    "unchecked": System("paceline", tls=True, on_non_finite="Report"),
    "sockets": System("bare"),
    "sockets+AES": System("bare", tls=True),
}
SYSTEMS = {"DDP": DDP} | OURS | OTHERS
HEADER = (
    "| model | optimizer | workers | system | step, ms | of the baseline | range | worker: CPU ms, MiB | server: CPU ms, MiB |\n"
    "|---|---|---|---|---|---|---|---|---|"
)


def rows() -> Iterator[str]:
    """Yield the table."""
    yield HEADER
    for model in PROFILES:
        yield from _compared(Workload(model), [*OURS, *OTHERS], turns=5)
    for model in PROFILES:
        yield from _compared(Workload(model, "AdamW"), list(OURS), turns=3)
        yield from _compared(Workload(model, workers=4), list(OURS), turns=3)
    yield from _compared(Workload(REAL, "AdamW"), list(OURS), turns=3)


def _compared(workload: Workload, names: Sequence[str], turns: int, base: System = DDP) -> Iterator[str]:
    steps = 2 if workload.model == "GPT-2" else 4
    cell = f"| {workload.model} | {workload.optimizer} | {workload.workers}"
    with started(base, workload) as baseline:
        for name in names:
            if name == "torchft" and find_spec(name) is None:
                yield f"{cell} | torchft is not installed | | | | | |"
                continue
            with started(SYSTEMS[name], workload) as run:
                seconds, ratios = by_turns(run, baseline, turns, steps)
                spread = f"{statistics.median(ratios):.2f} | {min(ratios):.2f} to {max(ratios):.2f}"
                yield f"{cell} | {name} | {1e3 * seconds:.0f} | {spread} | {_usage(run)} |"
        yield f"{cell} | baseline: {base.library} | {1e3 * baseline.turn(steps):.0f} | 1 | | {_usage(baseline)} |"


def _usage(run: Run) -> str:
    found = (run.usage(role) for role in ("worker", "server"))
    return " | ".join(f"{1e3 * each.cpu_seconds:.0f}, {each.peak_bytes >> 20}" if each else "" for each in found)


def main() -> None:
    """Measure some systems on one workload, for example while a profiler watches."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("systems", nargs="+", choices=[*OURS, *OTHERS])
    parser.add_argument("--model", choices=[*PROFILES, REAL], default="ResNet-50")
    parser.add_argument("--optimizer", choices=["SGD", "AdamW"], default="SGD")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--baseline", choices=SYSTEMS, default="DDP")
    parser.add_argument("--baseline-checkout", type=Path, help="another checkout, whose Paceline runs the baseline")
    asked = parser.parse_args()
    baseline = SYSTEMS[asked.baseline]
    if asked.baseline_checkout:
        source = asked.baseline_checkout.resolve() / "trainer"
        if not (source / "paceline").is_dir():
            parser.error(f"{source} has no paceline package; pass the root of a checkout")
        baseline = replace(baseline, source=str(source))
    print(HEADER)
    for row in _compared(Workload(asked.model, asked.optimizer, asked.workers), asked.systems, asked.turns, baseline):
        print(row, flush=True)


if __name__ == "__main__":
    main()
