"""Unique rows pulled and pushed per CPU second of one server, with Adagrad and without TLS, relative to a floor.

The floor takes turns with the server. It makes the same reads and updates in one thread, without a network. A row that
is pulled and then pushed counts once, and CPU time includes the kernel's.
"""

import argparse
import statistics
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from benchmarks.step_runs import Run
from benchmarks.table_runs import plain_worker, spread, under_paceline


@dataclass(frozen=True)
class Plan:
    """The size of a measurement. The optimizer's state doubles `table_bytes`."""

    table_bytes: int
    request_rows: int
    turns: int
    requests: int  # In a turn, of all workers together. CPU time is counted in ticks of 10 ms, so a turn needs many.


FULL = Plan(table_bytes=1 << 30, request_rows=32_768, turns=5, requests=64)
TINY = Plan(table_bytes=16 << 20, request_rows=8192, turns=2, requests=32)
WIDTHS = (16, 64)
FLOOR = "floor"
# Each update has one worker's rows, as in the floor. With two workers, the server also serves earlier versions.
WORKERS = {"Synchronous": 1, "Asynchronous": 2}


def rows(plan: Plan = FULL, widths: Sequence[int] = WIDTHS) -> Iterator[str]:
    """Yield the table."""
    yield "| dimensions | strategy | workers | server, million rows/CPU s | floor, million rows/CPU s | of the floor | range |"
    yield "|---|---|---|---|---|---|---|"
    for width in widths:
        with _started(FLOOR, width, plan) as floor:
            for name, workers in WORKERS.items():
                with _started(name, width, plan) as run:
                    pairs = [(_rate(run, "server", plan), _rate(floor, "worker", plan)) for _ in range(plan.turns)]
                rates = " | ".join(f"{statistics.median(each) / 1e6:.2f}" for each in zip(*pairs, strict=True))
                yield f"| {width} | {name} | {workers} | {rates} | {spread([own / base for own, base in pairs])} |"


def _rate(run: Run, role: str, plan: Plan) -> float:
    """Make a turn, and return its rows per CPU second of a role."""
    steps = plan.requests // len(run.workers)
    before = run.cpu_seconds(role)
    run.turn(steps)
    return steps * len(run.workers) * plan.request_rows / (run.cpu_seconds(role) - before)


@contextmanager
def _started(name: str, width: int, plan: Plan) -> Iterator[Run]:
    """Start a system, and warm it up for a turn, in which the kernel maps the pages of the optimizer's state."""
    table_rows = plan.table_bytes // (4 * width)
    settings = {"rows": table_rows, "width": width, "request_rows": plan.request_rows, "is_floor": name == FLOOR}
    if name == FLOOR:
        training = plain_worker("rows_process", settings)
    else:
        training = under_paceline("rows_process", settings, name, WORKERS[name], servers=1)
    with training as run:
        run.turn(plan.requests // len(run.workers), counts=False)
        yield run


def main() -> None:
    """Measure some widths, or keep one system busy while a profiler watches."""
    parser = argparse.ArgumentParser(description=main.__doc__)
    parser.add_argument("--tiny", action="store_true", help="only check that it runs")
    parser.add_argument("--width", type=int, help=f"default: each of {WIDTHS}, or the first with --alone")
    parser.add_argument("--turns", type=int)
    parser.add_argument("--alone", choices=[*WORKERS, FLOOR], help="print this system's process ids, and keep it busy")
    parser.add_argument("--seconds", type=float, default=60, help="for --alone")
    asked = parser.parse_args()
    plan = TINY if asked.tiny else FULL
    plan = replace(plan, turns=asked.turns or plan.turns)
    widths = [asked.width] if asked.width else WIDTHS
    if asked.alone:
        with _started(asked.alone, widths[0], plan) as run:
            run.keep_busy(plan.requests, asked.seconds)
        return
    for row in rows(plan, widths):
        print(row, flush=True)


if __name__ == "__main__":
    main()
