"""A worker that is killed after reporting that its script finished does not fail the run."""

import pytest

from tests.support.runs import Run
from tests.support.script_edits import edited

TRAINS = """
import torch, paceline
model = torch.nn.Linear(3, 1)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(5):
    optimizer.zero_grad()
    model(torch.ones(2, 3)).mean().backward()
    optimizer.step()
"""
# What is registered first is called last: Paceline has told the end before.
ENDS = """
import atexit, os, signal
def end():
    if os.environ["PACELINE_ORDINAL"] == "1":
        os.kill(os.getpid(), signal.HOW)
atexit.register(end)
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["SIGKILL", "SIGTERM"])
@pytest.mark.parametrize("saves", [False, True], ids=["plain", "saves"])
@pytest.mark.parametrize("strategy", ["Synchronous", "Asynchronous", "AllReduce"])
@pytest.mark.sweep_except("Synchronous-plain-SIGKILL", "Asynchronous-saves-SIGKILL")
def test_worker_killed_after_finishing_causes_no_restart(run: Run, strategy: str, saves: bool, how: str) -> None:
    more = {"checkpoint": {"everySteps": 2}} if saves else {}
    outcome = run(edited(ENDS, {"HOW": how}) + TRAINS, strategy=strategy, workers=2, **more)
    assert outcome.code == 0, outcome.output
    assert outcome.result["restarts"] == []
    if how == "SIGKILL" or not saves:  # a worker of a training that saves heeds the other itself
        message = f"worker-1 was killed by signal {how}"
        assert message in outcome.output
        assert "after its script had finished: nothing is lost" in outcome.output


LATER = f"""
import multiprocessing, os, signal
def train():
    exec({TRAINS!r})
if __name__ == "__main__":
    process = multiprocessing.get_context("fork").Process(target=train)
    process.start()
    process.join()
    if os.environ["PACELINE_ORDINAL"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
def test_parent_killed_after_its_child_trained_fails_the_run(run: Run) -> None:
    outcome = run(LATER, workers=2)
    assert outcome.code == 1, outcome.output
    assert outcome.result["error"]["replica"] == "worker-1"
    assert "nothing is lost" not in outcome.output
