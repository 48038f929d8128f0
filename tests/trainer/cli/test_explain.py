"""`paceline explain` predicts the throughput that another strategy really reaches."""

import csv
from pathlib import Path
from typing import Any

import pytest

from paceline import cli
from paceline.cli.explain_command import measured
from paceline.diagnosis.reports.sources.run_folders import Run as RunFolder
from paceline_core.spec import ParameterServer
from paceline_core.updates.simulation import throughput
from tests.support.runs import Run

WORKERS, STEPS = 4, 120  # long ones: what else a busy machine does to a step is then a small part of it
SCRIPT = f"""
import time, torch, paceline
model = torch.nn.Linear(64, 64)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for _ in range({STEPS} if paceline.rank() else {STEPS} // 5):
    optimizer.zero_grad()
    time.sleep(0.05 if paceline.rank() else 0.25)
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
"""


def batches(folder: Path) -> float:
    """Return the accepted batches per second while all workers were training."""
    with (folder / "steps.csv").open() as file:
        rows = [(float(row["time"]), row["worker"], row["accepted"] == "True") for row in csv.DictReader(file)]
    # A worker trains while its gradients are rejected, too.
    ends = {worker: max(time for time, who, _ in rows if who == worker) for _, worker, _ in rows}
    begins = {worker: min(time for time, who, _ in rows if who == worker) for _, worker, _ in rows}
    first, last = max(begins.values()), min(ends.values())
    return sum(first < time <= last for time, _, accepted in rows if accepted) / (last - first)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        ("Asynchronous", {}),
        ("BackupWorkers", {}),
        ("DelayAdaptive", {}),
        ("LocalSteps", {"localSteps": {"steps": 10, "quorum": 3}}),
        ("Ringmaster", {}),
        ("StaleSynchronous", {}),
    ],
)
@pytest.mark.sweep_except("Asynchronous-settings0")
@pytest.mark.exclusive
def test_predicted_throughput_matches_a_real_run(
    run: Run, strategy: str, settings: dict[str, Any], capsys: Any
) -> None:
    plain = run(SCRIPT, workers=WORKERS)
    assert plain.code == 0, plain.output
    servers = {"strategy": strategy, **settings}
    knobs = ParameterServer.model_validate(servers).knobs(WORKERS)
    expected = throughput(knobs, measured(RunFolder(plain.folder))).batches
    other = run(SCRIPT, workers=WORKERS, parameterServer=servers)
    assert other.code == 0, other.output
    assert batches(other.folder) == pytest.approx(expected, rel=0.15)
    assert cli.main(["explain", str(plain.folder)]) == 0
    output = capsys.readouterr().out
    assert "Synchronous" in output
    assert "times as many batches" in output


def test_explain_rejects_a_run_without_steps(tmp_path: Path, capsys: Any) -> None:
    (tmp_path / "manifest.yaml").touch()
    assert cli.main(["explain", str(tmp_path)]) == 2
    assert "an estimate needs at least 10 steps from each worker" in capsys.readouterr().err
