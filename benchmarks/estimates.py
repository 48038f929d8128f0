"""Compare the throughput that `paceline explain` estimates for each strategy with that of a real run.

The estimates come from one Synchronous run of four workers, of which one sleeps five times as long in each step. The
steps are long, so that the other work of a busy machine is a small part of them.
"""

import csv
from collections.abc import Iterator
from pathlib import Path

from benchmarks.runs import train
from paceline.cli.explain_command import measured
from paceline.diagnosis.reports.sources.run_folders import Run
from paceline_core.updates.simulation import throughput

WORKERS = 4
STEPS = 120
STRATEGIES = {
    "Asynchronous": None,
    "BackupWorkers": None,
    "DelayAdaptive": None,
    "LocalSteps": {"steps": 10, "quorum": 3},
    "Ringmaster": None,
    "StaleSynchronous": None,
}
SCRIPT = f"""
import time, torch, paceline
model = torch.nn.Linear(64, 64)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for _ in range({STEPS} if paceline.rank() else {STEPS} // 5):
    optimizer.zero_grad()
    time.sleep(0.05 if paceline.rank() else 0.25)
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
print("{{}}")
"""


def rows() -> Iterator[str]:
    """Yield a table with a line for each strategy."""
    _, synchronous = train(SCRIPT, WORKERS)
    times = measured(Run(synchronous))
    yield "| strategy | estimated batches / s | measured batches / s | measured / estimated |"
    yield "|---|---|---|---|"
    for strategy, settings in STRATEGIES.items():
        _, folder = train(SCRIPT, WORKERS, strategy=strategy, settings=settings)
        estimated = throughput(Run(folder).training().spec.knobs, times).batches
        real = _batches(folder)
        yield f"| {strategy} | {estimated:.1f} | {real:.1f} | {real / estimated:.2f} |"


def _batches(folder: Path) -> float:
    """Return the accepted batches per second while all workers were training."""
    with (folder / "steps.csv").open() as file:
        rows = [(float(row["time"]), row["worker"], row["accepted"] == "True") for row in csv.DictReader(file)]
    # A worker trains while its gradients are rejected, too.
    ends = {worker: max(time for time, who, _ in rows if who == worker) for _, worker, _ in rows}
    begins = {worker: min(time for time, who, _ in rows if who == worker) for _, worker, _ in rows}
    first, last = max(begins.values()), min(ends.values())
    return sum(first < time <= last for time, _, accepted in rows if accepted) / (last - first)
