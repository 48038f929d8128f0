"""The loss of a Trainer job that saves 500 MB every 500 steps of 0.5 s, and the cost of Paceline's extra saves.

On the cluster of `make cluster`, after `tests/cluster/cluster rivals`. Its seven jobs run side by side for about
25 minutes, and need 14 GB of memory. Each incident hits rank 1 at four steps, spread evenly between two saves.
"""

import statistics
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from benchmarks import incidents
from benchmarks.incidents import trials
from benchmarks.incidents.systems import IN_PLACE, LARGE, PACELINE, RECREATE, Workload
from benchmarks.incidents.trials import CRASH, HANG, POWER_LOSS, Loss
from tests.cluster.conftest import IMAGE

SHARED_NODES = ("node21", "node22")
# A job that loses a node needs nodes of its own.
JOBS = {
    (CRASH, PACELINE): replace(LARGE, nodes=SHARED_NODES),
    (CRASH, IN_PLACE): replace(LARGE, nodes=SHARED_NODES),
    (HANG, PACELINE): replace(LARGE, nodes=SHARED_NODES),
    (HANG, IN_PLACE): replace(LARGE, nodes=SHARED_NODES),
    (POWER_LOSS, PACELINE): replace(LARGE, nodes=("node23", "node24", "node25")),
    (POWER_LOSS, RECREATE): replace(LARGE, nodes=("node26", "node27", "node28")),
}
CONTROL = replace(LARGE, nodes=SHARED_NODES, extra_save_seconds=0)
TARGETS = {CRASH: 0.33, HANG: 0.4, POWER_LOSS: 0.33}
WARM_UP_STEPS = 5


class Outcome(NamedTuple):
    """One job's losses, the seconds between its steps until just after its first own save, and its extra saves."""

    losses: Sequence[Loss | None]
    gaps: dict[int, float]  # By the step before.
    extra_saves: set[int]


def _run(system: str, workload: Workload, incident: str | None) -> Outcome:
    with incidents.namespace() as trainings, trials.running(system, workload, trainings, False) as job:
        steps, saves = job.undisturbed(workload.save_steps + WARM_UP_STEPS)
        gaps = {before.number: after.time - before.time for before, after in pairwise(steps[WARM_UP_STEPS:])}
        losses = []
        for offset in workload.fault_steps if incident else ():
            losses.append(job.suffer(incident, offset))
            print(f"{system}: {incident} at step {offset}: {losses[-1]}", flush=True)
            if system == IN_PLACE:
                trials.reset_backoff(workload.nodes)
        return Outcome(losses, gaps, saves - {workload.save_steps})


def rows() -> Iterator[str]:
    """Yield the tables, one line at a time."""
    nodes = sorted({node for each in JOBS.values() for node in each.nodes})
    with incidents.cluster(nodes, IMAGE), ThreadPoolExecutor(len(JOBS) + 1) as pool:
        started = {key: pool.submit(_run, key[1], workload, key[0]) for key, workload in JOBS.items()}
        control = pool.submit(_run, PACELINE, CONTROL, None).result()
        outcomes = {key: each.result() for key, each in started.items()}
    yield "| Incident | Paceline, mean (s) | Each (s) | JobSet, mean (s) | Each (s) | Ratio | Target |"
    yield "|---" * 7 + "|"
    for incident, target in TARGETS.items():
        own, other = (
            [loss and loss.total for loss in each.losses] for key, each in outcomes.items() if key[0] == incident
        )
        cells = [
            f"{_mean(each):.1f} | {', '.join(f'{loss:.0f}' if loss else 'failed' for loss in each)}"
            for each in (own, other)
        ]
        yield f"| {incident} | {' | '.join(cells)} | {_mean(own) / _mean(other):.2f} | {target} |"
    yield ""
    yield "| Paceline's job | Extra saves | Mean pause (s) | Own save (s) | Ratio (target 0.15) | Time, of the control's (target 1.01) |"
    yield "|---" * 6 + "|"
    for (incident, system), each in outcomes.items():
        if system == PACELINE:
            usual = statistics.median(each.gaps.values())
            pause = _mean([each.gaps[step] - usual for step in each.extra_saves & each.gaps.keys()])
            own_save = each.gaps[LARGE.save_steps] - usual
            time = sum(each.gaps.values()) / sum(control.gaps.values())
            yield f"| {incident} | {len(each.extra_saves)} | {pause:.2f} | {own_save:.2f} | {pause / own_save:.2f} | {time:.3f} |"


def _mean(values: Sequence[float | None]) -> float:
    """Return the mean, or NaN unless all values are known."""
    return statistics.mean(filter(None, values)) if values and all(values) else float("nan")
