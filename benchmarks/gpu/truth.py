"""Compare Paceline's phases with the script's own CUDA events, and its gradient latency with a known delay."""

import csv
import json
import statistics
from collections.abc import Iterator
from dataclasses import dataclass

from benchmarks.gpu.jobs import NOTE_ON_TWO_WORKERS, under_paceline

WARM_UP_STEPS = 35  # Most later steps are not sampled, so their phases are partly estimated.
STEPS = 40
PHASES = ("forward", "backward", "apply")
ONE_WORKER = ("1B 2 2048 DDP", "130M 2 256 DDP")  # The GPU limits the first, and the host the second.
TWO_WORKERS = "20M 8 256 DDP"
DELAY = 0.3


@dataclass(frozen=True)
class Figures:
    """The medians of rank 0's steps in seconds, as Paceline and the script have measured them, and the findings."""

    measured: dict[str, float]
    own: dict[str, float]
    findings: str


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| job | figure | Paceline, ms | true value, ms | difference (target: within 10%) | findings |"
    yield "|---|---|---|---|---|---|"
    for words in ONE_WORKER:
        job = _train(words, 1)
        for phase in PHASES:
            yield _row(words, phase, job.measured[phase], job.own[phase], job.findings)
    healthy = _train(TWO_WORKERS, 2)
    yield _row(
        f"{TWO_WORKERS}, two workers", "forward", healthy.measured["forward"], healthy.own["forward"], healthy.findings
    )
    slowed = _train(f"{TWO_WORKERS} --delay={DELAY}", 2)
    growth = slowed.measured["latency"] - healthy.measured["latency"]
    yield _row("the same with a slow rank 1", "growth of rank 0's gradient latency", growth, DELAY, slowed.findings)
    yield NOTE_ON_TWO_WORKERS


def _train(words: str, workers: int) -> Figures:
    with under_paceline(f"{words} --events", workers, "Command") as run:
        run.turn(WARM_UP_STEPS + STEPS)
        run.finish()
        with (run.folder / "run/steps.csv").open() as file:
            steps = [row for row in csv.DictReader(file) if row["worker"] == "0" and int(row["step"]) > WARM_UP_STEPS]
        own = json.loads((run.folder / "phases-0.json").read_text())[WARM_UP_STEPS:]
        findings = json.loads((run.folder / "run/result.json").read_text())["findings"]
    return Figures(
        {name: statistics.median(float(step[name]) for step in steps) for name in (*PHASES, "latency")},
        dict(zip(PHASES, map(statistics.median, zip(*own, strict=True)), strict=True)),
        "; ".join(f"{each['cause']} of workers {each['workers']}: {each['evidence']}" for each in findings) or "none",
    )


def _row(job: str, figure: str, measured: float, true: float, findings: str) -> str:
    return f"| {job} | {figure} | {1e3 * measured:.2f} | {1e3 * true:.2f} | {measured / true - 1:+.1%} | {findings} |"
