"""A failing worker's last steps appear in the result, in steps.csv and in its trace."""

import csv
import json
from pathlib import Path

import pytest

from paceline.cli import report_command
from paceline.training.control import client
from paceline_core.modes import MODES
from tests.support.inprocess import Served, Trainee
from tests.support.run_builders import a_result, a_run, a_status
from tests.support.runs import Run, eventually
from tests.support.script_edits import edited

SCRIPT = """
import os, signal, sys, time, torch, paceline
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
model, optimizer = paceline.distribute(model, optimizer)
for step in range(1, 30):
    optimizer.zero_grad()
    loss = model(torch.ones(3, 4)).sum()
    loss.backward()
    optimizer.step()
    paceline.report(loss=step)
    if step == 5 and paceline.rank() == 1:
        HOW
    if step == 5:
        time.sleep(60)  # with nothing to do when the runner ends it
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["raise ValueError('at five')", "sys.exit('at five')"])
@pytest.mark.parametrize("strategy", MODES)
def test_failed_run_records_its_last_steps(run: Run, strategy: str, how: str) -> None:
    outcome = run(edited(SCRIPT, {"HOW": how}), strategy=strategy)
    assert outcome.code == 1
    assert "at five" in outcome.result["error"]["message"], outcome.output
    with (outcome.folder / "steps.csv").open(newline="") as file:
        rows = [(row["worker"], row["step"], float(row["loss"])) for row in csv.DictReader(file)]
    assert [r for r in rows if r[0] == "1"] == [("1", str(step), step) for step in range(1, 6)]
    assert [r for r in rows if r[0] == "0"] == [("0", str(step), step) for step in range(1, 6)]
    repeats = MODES[strategy].knobs.repeats  # There a rejected gradient does not count as a step.
    last = [(w["step"] + (w["rejected"] if repeats else 0), w["loss"]) for w in outcome.result["workers"]]
    assert last == [(5, 5.0), (5, 5.0)]
    trace = json.loads((outcome.folder / "traces/worker-1.json").read_text())
    assert max(span[3] for span in trace["spans"]) == 5


def test_abort_does_not_wait_for_a_silent_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that does not answer must not keep a worker from ending."""
    monkeypatch.setattr(client, "ABORT_SECONDS", 0.1)
    served = Served(tmp_path)
    trainee = Trainee(served.address)
    trainee.steps(range(1))
    hangs = client.threading.Event()
    answered = []
    monkeypatch.setattr(client.ControlClient, "_send_numbered", lambda *_: answered.append(hangs.wait(30)))
    trainee.session.abort()
    assert answered == [], "it returned while the server was still silent"
    hangs.set()
    served.stop()


def test_steps_are_reported_without_a_loss(tmp_path: Path) -> None:
    served = Served(tmp_path)
    trainee = Trainee(served.address)
    status = served.service.statistics
    trainee.steps(range(3))
    eventually(lambda: status.status().workers[0].step == 3)  # nothing is reported: the last row waits no more
    trainee.session.leave()
    served.stop()


@pytest.mark.parametrize(
    ("result", "version", "said"),
    [
        ("Succeeded", 0, "No steps were completed."),
        ("Failed", 0, "No worker reported a step before the run ended."),
        ("Interrupted", 7, "No worker reported a step before the run ended. The servers applied 7 updates."),
    ],
)
def test_report_without_steps_states_only_known_facts(tmp_path: Path, result: str, version: int, said: str) -> None:
    status = a_status(version=version)
    page, _ = report_command.page(a_run(tmp_path / "run", result=a_result(status, result), status=status))
    assert said in page
    assert ("No steps were completed" in page) == (result == "Succeeded")
