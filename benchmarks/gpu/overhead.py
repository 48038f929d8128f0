"""Measure how much longer a step takes under `paceline observe`, on one GPU and after the job's first minute.

Each job takes turns with an equal one that has no Paceline. A single rank has collectives, but sends nothing.
"""

import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from benchmarks.gpu.jobs import IS_REAL, plain
from benchmarks.observing import SETTLE_SECONDS, relative_cost
from benchmarks.step_runs import Run

# The arguments of the script. The jobs of a group start together, and need up to 120 GB of GPU memory.
GROUPS = (
    (
        "ResNet-50 64 224 DDP",
        "130M 8 512 DDP",
        "130M 8 512 FSDP2",
        "130M 8 512 DDP --compile",
        "1B 2 1024 DDP --lora",
    ),
    ("1B 1 2048 DDP", "1B 1 2048 FSDP2"),
)
WARM_UP_STEPS = 35  # Paceline samples all of its first steps.
TURNS = 30 if IS_REAL else 12
TURN_SECONDS = 0.2
TARGET = 0.005


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| model, rows, length | step, ms | longer by | 95% interval | all turns together | target |"
    yield "|---|---|---|---|---|---|"
    for group in GROUPS:
        with ExitStack() as stack, ThreadPoolExecutor(2 * len(group) if IS_REAL else 2) as pool:
            starts = {words: [pool.submit(_start, stack, words, each) for each in (False, True)] for words in group}
            pairs = {words: [each.result() for each in pair] for words, pair in starts.items()}
            for words, ((baseline, _), (observed, started)) in sorted(pairs.items(), key=lambda item: item[1][1][1]):
                time.sleep(max(0, started + SETTLE_SECONDS - time.monotonic()) if IS_REAL else 0)
                yield f"| {words} | {_compare(baseline, observed)} | {TARGET:.1%} |"


def _start(stack: ExitStack, words: str, is_observed: bool) -> tuple[Run, float]:
    """Return a job that has warmed up, and the time at which it had."""
    run = stack.enter_context(plain(words, is_observed=is_observed))
    run.turn(WARM_UP_STEPS)
    return run, time.monotonic()


def _compare(baseline: Run, observed: Run) -> str:
    observed.turn(3)
    steps = max(3, round(TURN_SECONDS / baseline.turn(3)))
    times: dict[Run, list[float]] = {baseline: [], observed: []}
    for turn in range(TURNS):
        for run in (baseline, observed) if turn % 2 else (observed, baseline):
            times[run].append(run.turn(steps))
    cost, low, high = relative_cost(times[baseline], times[observed])
    total = sum(times[observed]) / sum(times[baseline]) - 1
    return f"{1e3 * statistics.median(times[baseline]):.1f} | {cost:+.1%} | {low:+.1%} to {high:+.1%} | {total:+.1%}"
