"""Time the what-if analysis, for each step and for one list of findings."""

import random
import statistics
import time
from collections.abc import Iterator

from paceline_core.diagnosis.analysis import MIN_STEPS, Analysis
from paceline_core.diagnosis.measurements import Work, WorkerFacts

WORKERS = (10, 100, 1000, 10_000)
REPEATS = 15


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| workers | a step (ms) | a step, per worker (µs) | the findings (ms) |"
    yield "|---|---|---|---|"
    rng = random.Random(0)
    for workers in WORKERS:
        analysis = Analysis([WorkerFacts()] * workers)
        adding = []
        explaining = []
        for number in range(MIN_STEPS + REPEATS):
            step = {w: Work(*(rng.uniform(0.09, 0.11) for _ in Work._fields)) for w in range(workers)}
            began = time.process_time()
            analysis.add(number, step)
            added = time.process_time()
            analysis.recent_findings()
            adding.append(added - began)
            explaining.append(time.process_time() - added)
        add, explain = (statistics.median(times[-REPEATS:]) for times in (adding, explaining))
        yield f"| {workers:,} | {1e3 * add:.2f} | {1e6 * add / workers:.1f} | {1e3 * explain:.2f} |"
