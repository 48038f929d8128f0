"""Samples per second of a DLRM-like model with Adagrad, relative to TensorFlow's ParameterServerStrategy, without TLS.

Each system takes turns with the faster of two TensorFlow setups. The second table compares two table sizes in the same
way; ids follow Zipf's law over the whole table, so a batch has more distinct rows in the larger one.
"""

import argparse
import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks.click_data import Shape, distinct_rows
from benchmarks.networks import Host, isolated
from benchmarks.step_runs import ROOT, Process, Run, by_turns, running
from benchmarks.table_runs import arguments, free_addresses, spread, under_paceline


@dataclass(frozen=True)
class Plan:
    """The size of a measurement. `steps` are those of each worker in a turn, a multiple of `steps_per_call`."""

    shape: Shape
    turns: int
    steps: int
    steps_per_call: int  # In one function that TensorFlow's coordinator schedules.


FULL = Plan(Shape(), turns=5, steps=20, steps_per_call=10)
TINY = Plan(Shape(tables=3, rows=1000, batch_size=64, batches=8), turns=2, steps=4, steps_per_call=2)
GROWTH = 10
PACELINE = {
    "Asynchronous": "Asynchronous",
    "Asynchronous+prefetch": "Asynchronous",
    "Synchronous": "Synchronous",
    "AllReduce": "AllReduce",
}
TENSORFLOW = ("TensorFlow", "TensorFlow+unique")
SYSTEMS = (*TENSORFLOW, *PACELINE)
ENVIRONMENT = ROOT / "build/tensorflow"
NOT_INSTALLED = (
    "TensorFlow is not installed. Run `python -m venv build/tensorflow && "
    "build/tensorflow/bin/pip install tensorflow-cpu==2.22.1`."
)


def rows(plan: Plan = FULL) -> Iterator[str]:
    """Yield the tables."""
    yield from _throughput(plan, SYSTEMS)
    yield ""
    yield from _growth(plan)


def _throughput(plan: Plan, names: Sequence[str]) -> Iterator[str]:
    if set(names) & set(TENSORFLOW) and not _has_tensorflow():
        yield NOT_INSTALLED
        yield ""
        names = [name for name in names if name not in TENSORFLOW]
    if not names:
        return
    with ExitStack() as stack:
        candidates = [name for name in names if name in TENSORFLOW] or names[:1]
        runs = {name: stack.enter_context(_started(name, plan)) for name in candidates}
        times = [{name: run.turn(plan.steps) for name, run in runs.items()} for _ in range(plan.turns)]
        medians = {name: statistics.median(turn[name] for turn in times) for name in runs}
        best = min(medians, key=medians.__getitem__)
        yield f"| system | samples/s | step, ms | of {best} | range | worker, CPU ms | server, CPU ms |"
        yield "|---|---|---|---|---|---|---|"
        for name, run in runs.items():
            yield _row(name, plan, run, medians[name], [turn[name] / turn[best] for turn in times])
        for name in names:
            if name not in runs:
                with _started(name, plan) as run:
                    yield _row(name, plan, run, *by_turns(run, runs[best], plan.turns, plan.steps))


def _row(name: str, plan: Plan, run: Run, seconds: float, time_ratios: Sequence[float]) -> str:
    samples = plan.shape.workers * plan.shape.batch_size / seconds
    usages = (run.usage(role) for role in ("worker", "server"))
    cpu = " | ".join(f"{1e3 * usage.cpu_seconds:.0f}" if usage else "" for usage in usages)
    return f"| {name} | {samples:,.0f} | {1e3 * seconds:.1f} | {spread([1 / each for each in time_ratios])} | {cpu} |"


def _growth(plan: Plan) -> Iterator[str]:
    larger = replace(plan, shape=replace(plan.shape, rows=GROWTH * plan.shape.rows))
    yield "| system | rows per table | step, ms | of the step with a tenth of the rows | range | distinct rows, ratio |"
    yield "|---|---|---|---|---|---|"
    distinct = distinct_rows(larger.shape) / distinct_rows(plan.shape)
    for name in ("Asynchronous", "Synchronous"):
        with _started(name, plan) as baseline, _started(name, larger) as run:
            seconds, ratios = by_turns(run, baseline, plan.turns, plan.steps)
        yield f"| {name} | {larger.shape.rows:,} | {1e3 * seconds:.1f} | {spread(ratios)} | {distinct:.2f} |"


@contextmanager
def _started(name: str, plan: Plan) -> Iterator[Run]:
    """Start a system, and warm it up for a turn."""
    shape = plan.shape
    settings = {"shape": asdict(shape), "prefetches": name.endswith("+prefetch")}
    if name in PACELINE:
        training = under_paceline("dlrm_paceline", settings, PACELINE[name], shape.workers, shape.servers)
    else:
        training = _tensorflow(plan, pulls_unique=name.endswith("+unique"))
    with training as run:
        run.turn(plan.steps, counts=False)
        yield run


@contextmanager
def _tensorflow(plan: Plan, pulls_unique: bool) -> Iterator[Run]:
    addresses = free_addresses(plan.shape.workers + plan.shape.servers)
    cluster = {"worker": addresses[: plan.shape.workers], "ps": addresses[plan.shape.workers :]}
    settings = asdict(plan) | {"cluster": cluster, "pulls_unique": pulls_unique}
    # gRPC must not send loopback traffic through a proxy, and nothing here needs a cloud's metadata service.
    variables = {"no_grpc_proxy": "127.0.0.1", "NO_GCE_CHECK": "true", "GRPC_FAIL_FAST": "use_caller"}
    tasks = [(f"server-{rank}", "ps", rank) for rank in range(plan.shape.servers)]
    tasks += [(f"worker-{rank}", "worker", rank) for rank in range(plan.shape.workers)]

    def commands(host: Host, folder: Path) -> Iterator[Process]:
        for name, job, rank in [*tasks, ("coordinator", "chief", 0)]:
            own = arguments("dlrm_tensorflow", settings | {"job": job}, folder, rank)
            yield Process(name, own, variables, host, str(ENVIRONMENT / "bin/python"))

    # TensorFlow listens on every interface, whatever its address, and runs any graph that it is sent.
    with isolated() as host, running(partial(commands, host), workers=1) as run:  # Only the coordinator takes turns.
        yield run


def _has_tensorflow() -> bool:
    return any(ENVIRONMENT.glob("lib/*/site-packages/tensorflow"))


def main() -> None:
    """Measure some systems, or keep one busy while a profiler watches."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--tiny", action="store_true", help="only check that it runs")
    parser.add_argument("--rows", type=int, help="in each table")
    parser.add_argument("--turns", type=int)
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--systems", nargs="+", choices=SYSTEMS, help="compare only these")
    only.add_argument("--growth", action="store_true", help="compare only the table sizes")
    only.add_argument("--alone", choices=SYSTEMS, help="print this system's process ids, and keep it busy")
    parser.add_argument("--seconds", type=float, default=60, help="for --alone")
    asked = parser.parse_args()
    plan = TINY if asked.tiny else FULL
    plan = replace(plan, shape=replace(plan.shape, rows=asked.rows or plan.shape.rows), turns=asked.turns or plan.turns)
    if asked.alone:
        if asked.alone in TENSORFLOW and not _has_tensorflow():
            parser.exit(1, NOT_INSTALLED + "\n")
        with _started(asked.alone, plan) as run:
            run.keep_busy(plan.steps, asked.seconds)
            print(run.log("coordinator" if asked.alone in TENSORFLOW else "worker-0"))
        return
    table = _throughput(plan, asked.systems) if asked.systems else _growth(plan) if asked.growth else rows(plan)
    for row in table:
        print(row, flush=True)


if __name__ == "__main__":
    main()
