"""Does each kind of slowdown get the right workers, cause and cost, in each kind of script and both topologies?

A slowdown's true cost is measured against healthy runs of the same script. A few trainings run at once, and start their
steps together, so that no start-up disturbs them.
"""

import json
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from itertools import chain, cycle, islice
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.runs import environment, launched
from benchmarks.slowed_scripts import script

AT_ONCE = 4
ALONE = ("pipeline",)  # Its microbatches need the CPUs often, so other trainings would lengthen its steps.
HEALTHY_RUNS = 40
TOLERANCE = 0.05
START_SECONDS = 300
RING, SERVERS = "AllReduce", "Synchronous"
EVERYWHERE = ("one", "one loader", "all loaders", "lengths", "collector", "saving")
# By scenario: the finding that it must get.
EXPECTED: dict[str, dict[str, list[int]]] = {
    "one": {"compute": [1]},
    "two": {"compute": [1, 3]},
    "mild": {"compute": [1]},
    "one loader": {"data": [1]},
    "all loaders": {"data": []},
    "lengths": {"uneven_batches": []},
    "collector": {"garbage_collection": []},
    "saving": {"between_steps": [0]},
    "stage": {"uneven_stages": [1]},
    "link": {"send": [1]},
    "all links": {"communication": []},
    "server": {"server": []},
}
# These have another model than the healthy runs, and compute more. Each runs alone, and so does its own baseline.
OWN_BASELINES = {"link": "large parameter", "server": "many parameters"}


class Setup(NamedTuple):
    """A kind of script in one topology."""

    kind: str
    strategy: str
    workers: int


class Outcome(NamedTuple):
    """A run's mean step time in seconds, and its findings."""

    step: float
    findings: list[dict[str, Any]]


Case = tuple[Setup, str]
SCENARIOS: dict[Setup, Sequence[str]] = {
    Setup("plain loop", RING, 4): (*EVERYWHERE, "two", "mild", "link", "all links"),
    Setup("plain loop", SERVERS, 4): (*EVERYWHERE, "two", "mild", "link", "all links", "server"),
    **{Setup(kind, mode, 2): EVERYWHERE for kind in ("Trainer", "Accelerate", "Lightning") for mode in (RING, SERVERS)},
    Setup("DDP", RING, 2): EVERYWHERE,
    Setup("FSDP2", RING, 2): EVERYWHERE,
    Setup("tensor parallel", RING, 2): [name for name in EVERYWHERE if name != "lengths"],  # All share one input.
    # The only worker of a stage cannot be compared with another.
    Setup("pipeline", RING, 2): ("stage", "all loaders", "collector", "saving"),
}


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    quick = cycle(setup for setup in SCENARIOS if setup.kind in ("plain loop", "DDP"))  # They start fastest.
    healthy = [(setup, "healthy") for setup in islice(chain(SCENARIOS, SCENARIOS, quick), HEALTHY_RUNS)]
    outcomes = list(run_all(healthy))
    blaming = sum(any(finding["workers"] for finding in outcome.findings) for _, outcome in outcomes)
    found = [f"{case[0].kind}, {case[0].strategy}: {words(each.findings)}" for case, each in outcomes if each.findings]
    yield f"Of {HEALTHY_RUNS} healthy runs, {blaming} blame a worker, and {len(found)} have a finding. {'; '.join(found)}"
    yield ""
    yield "| script | strategy | slowdown | findings | measured cost | right |"
    yield "|---|---|---|---|---|---|"
    slowed = [(setup, scenario) for setup, scenarios in SCENARIOS.items() for scenario in scenarios]
    right = 0
    for (setup, scenario), outcome, baseline in with_baselines(slowed, outcomes):
        truth = 1 - baseline / outcome.step
        named = {finding["cause"]: finding["workers"] for finding in outcome.findings}
        cost = sum(finding["cost"] for finding in outcome.findings)
        is_right = named == EXPECTED[scenario] and abs(cost - truth) <= TOLERANCE
        right += is_right
        cells = (*setup[:2], scenario, words(outcome.findings), f"{truth:.0%}", "yes" if is_right else "no")
        yield f"| {' | '.join(cells)} |"
    yield ""
    yield f"{right} of {len(slowed)} have the right workers and cause, and a cost within {100 * TOLERANCE:g} points."


def with_baselines(
    cases: Sequence[Case], healthy: Sequence[tuple[Case, Outcome]]
) -> Iterator[tuple[Case, Outcome, float]]:
    """Run the cases, and yield each with its outcome and the step time of its script without the slowdown."""
    for case, outcome in run_all([case for case in cases if case[1] not in OWN_BASELINES]):
        yield case, outcome, statistics.median(each.step for other, each in healthy if other[0] == case[0])
    for setup, scenario in cases:
        if scenario in OWN_BASELINES:
            (_, outcome), (_, baseline) = (
                next(run_all([(setup, name)])) for name in (scenario, OWN_BASELINES[scenario])
            )
            yield (setup, scenario), outcome, baseline.step


def run_all(cases: Sequence[Case], start: Callable[..., Any] | None = None) -> Iterator[tuple[Case, Outcome]]:
    """Run the cases, a few at a time, and yield each with its outcome."""
    together = [case for case in cases if case[0].kind not in ALONE]
    groups = [together[first : first + AT_ONCE] for first in range(0, len(together), AT_ONCE)]
    for group in (*groups, *([case] for case in cases if case[0].kind in ALONE)):
        with ExitStack() as stack:
            runs = [(start or _start)(stack, *case) for case in group]
            deadline = time.monotonic() + START_SECONDS
            for (setup, _), (process, folder) in zip(group, runs, strict=True):
                while len(list(folder.glob("ready-*"))) < setup.workers:
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"{setup} did not start:\n{(folder / 'output.txt').read_text()}")
                    time.sleep(0.1)
            for _, folder in runs:
                (folder / "go").touch()
            outcomes = [_finish(*run) for run in runs]
        yield from zip(group, outcomes, strict=True)


def _start(stack: ExitStack, setup: Setup, scenario: str) -> tuple["subprocess.Popen[bytes]", Path]:
    paced = {"link": [1], "all links": range(setup.workers)}.get(scenario, ())
    arguments = [word for worker in paced for word in ("--slow", f"worker-{worker}=send:100ms")]
    text = script(setup.kind, scenario, setup.workers)
    command, folder = launched(text, setup.workers, setup.strategy, {}, None, 0, arguments=arguments)
    output = stack.enter_context((folder / "output.txt").open("w"))
    process = stack.enter_context(subprocess.Popen(command, env=environment(), stdout=output, stderr=output))
    stack.callback(process.terminate)
    return process, folder


def _finish(process: "subprocess.Popen[bytes]", folder: Path) -> Outcome:
    if process.wait():
        raise RuntimeError(f"a run failed:\n{(folder / 'output.txt').read_text()}")
    step = float(re.findall(r'{"step": ([^}]+)}', (folder / "output.txt").read_text())[0])
    return Outcome(step, json.loads((folder / "run/result.json").read_text())["findings"])


def words(findings: Sequence[dict[str, Any]]) -> str:
    """Return the findings in a few words."""
    return ", ".join(f"{each['cause']} {each['workers']} {each['cost']:.0%}" for each in findings) or "none"
