"""The loss of a Trainer job that saves 500 MB every 500 steps of 0.5 s, and the cost of Paceline's extra saves.

On the cluster of `make cluster`, after `tests/cluster/cluster rivals`. It takes an hour, and needs 10 GB of memory.
Each incident hits rank 1 at four steps, spread evenly between two saves.
"""

import statistics
import time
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

SHARING = replace(LARGE, nodes=("node21", "node22"))
# A job that loses a node needs nodes of its own.
LOSING_NODES = replace(LARGE, nodes=tuple(f"node{number}" for number in range(23, 26)))
WORKLOADS = {CRASH: SHARING, HANG: SHARING, POWER_LOSS: LOSING_NODES}
JOBSETS = {CRASH: IN_PLACE, HANG: IN_PLACE, POWER_LOSS: RECREATE}
CONTROL = replace(SHARING, extra_save_seconds=0)
TARGETS = {CRASH: 0.33, HANG: 0.4, POWER_LOSS: 0.33}
WARM_UP_STEPS = 5
STAGGER_SECONDS = 40  # Between the starts of JobSet's jobs, so that they do not restart at the same time.


class Outcome(NamedTuple):
    """One job's losses, the seconds between its steps until just after its first own save, and its extra saves."""

    losses: Sequence[Loss | None]
    gaps: dict[int, float]  # By the step before.
    extra_saves: set[int]

    def mean_loss(self) -> tuple[float, float]:
        """Return the mean seconds until the first step, and those of the repeated steps."""
        losses = self.losses
        return _mean([each and each.until_step for each in losses]), _mean([each and each.repeated for each in losses])


def _run(system: str, workload: Workload, incident: str | None) -> Outcome:
    with incidents.namespace() as trainings, trials.running(system, workload, trainings, incident == POWER_LOSS) as job:
        steps, saves = job.undisturbed(workload.save_steps + WARM_UP_STEPS)
        gaps = {before.number: after.time - before.time for before, after in pairwise(steps[WARM_UP_STEPS:])}
        whole, usual = sum(gaps.values()), statistics.median(gaps.values())
        print(f"{system}: {whole:.1f} s, a median step of {usual:.4f} s, and saves at the steps {sorted(saves)}")
        print("The longest steps:", {step: round(gaps[step], 2) for step in sorted(gaps, key=gaps.__getitem__)[-12:]})
        losses = []
        for offset in workload.fault_steps if incident else ():
            losses.append(job.suffer(incident, offset))
            print(f"{system}: {incident} at step {offset}: {losses[-1]}", flush=True)
            if system == IN_PLACE:
                trials.reset_backoff(workload.nodes)
        return Outcome(losses, gaps, saves - {workload.save_steps})


def _run_jobsets() -> dict[str, Outcome]:
    """Run JobSet's jobs side by side, because they mostly repeat steps that sleep."""
    started = {}
    with ThreadPoolExecutor(len(JOBSETS)) as pool:
        for incident, system in JOBSETS.items():
            started[incident] = pool.submit(_run, system, WORKLOADS[incident], incident)
            time.sleep(STAGGER_SECONDS)
    return {incident: each.result() for incident, each in started.items()}


def rows() -> Iterator[str]:
    """Yield the tables, one line at a time."""
    with incidents.cluster(sorted({node for each in WORKLOADS.values() for node in each.nodes}), IMAGE):
        # These run one at a time, because Paceline saves less often on a machine that other jobs slow down.
        ours = {incident: _run(PACELINE, workload, incident) for incident, workload in WORKLOADS.items()}
        control = _run(PACELINE, CONTROL, None)
        theirs = _run_jobsets()
    yield "| Incident | System | Until the first step (s) | Repeated steps (s) | Sum (s) | Of JobSet's | Target |"
    yield "|---" * 7 + "|"
    for incident, target in TARGETS.items():
        ratio = sum(ours[incident].mean_loss()) / sum(theirs[incident].mean_loss())
        for system, each, last in ((PACELINE, ours, f"{ratio:.2f} | {target}"), (JOBSETS[incident], theirs, "|")):
            until_step, repeated = each[incident].mean_loss()
            yield f"| {incident} | {system} | {until_step:.1f} | {repeated:.1f} | {until_step + repeated:.1f} | {last} |"
    yield ""
    yield (
        "| Paceline's job | Extra saves | Mean pause (s) | Own save (s) | Ratio (target 0.15) "
        "| Time, of the control's (target 1.01) | The same, in median steps |"
    )
    yield "|---" * 7 + "|"
    for incident, each in ours.items():
        usual = statistics.median(each.gaps.values())
        pause = _mean([each.gaps[step] - usual for step in each.extra_saves & each.gaps.keys()])
        own_save = each.gaps[LARGE.save_steps] - usual
        whole = sum(each.gaps.values()) / sum(control.gaps.values())
        in_steps = whole * statistics.median(control.gaps.values()) / usual  # The machine's speed drifts.
        pauses = f"{len(each.extra_saves)} | {pause:.2f} | {own_save:.2f} | {pause / own_save:.2f}"
        yield f"| {incident} | {pauses} | {whole:.3f} | {in_steps:.3f} |"


def _mean(values: Sequence[float | None]) -> float:
    """Return the mean, or NaN unless all values are known."""
    return statistics.mean(filter(None, values)) if values and all(values) else float("nan")
