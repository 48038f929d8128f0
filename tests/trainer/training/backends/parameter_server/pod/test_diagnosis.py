"""The diagnosis of pods that hold several workers."""

import pytest

from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.support.trainer.pods import pods

pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(300)]
SCRIPT = """
import time, torch, paceline
model = torch.nn.Linear(100, 100)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), 0.01))
for step in range(40):
    optimizer.zero_grad()
    model(torch.randn(4, 100)).mean().backward()
    optimizer.step()
"""


@pytest.mark.parametrize(("strategy", "slow"), [("Synchronous", 3), ("Synchronous", 2), ("Asynchronous", 3)])
def test_slow_worker_is_named_and_not_its_pod(run: Run, strategy: str, slow: int) -> None:
    settings = {"asynchronous": {"maxStaleness": 1000}} if strategy == "Asynchronous" else {}
    script = edited(SCRIPT, {"    optimizer.step()\n": "    optimizer.step()\n    time.sleep(0.02)\n"})
    outcome = run(script, "--slow", f"worker-{slow}=100ms", **pods(strategy, parameterServer=settings))
    assert outcome.code == 0, outcome.output
    named = [(finding["cause"], finding["workers"]) for finding in outcome.result["findings"] if finding["workers"]]
    assert named == [("compute", [slow])], outcome.output
    workers = outcome.result["workers"]
    neighbor = slow ^ 1
    assert workers[neighbor]["latency_seconds"] > workers[slow]["latency_seconds"], "it waits for the slow one"
    if strategy == "Synchronous":
        assert max(workers, key=lambda worker: worker["last_arrivals"])["worker"] == slow


@pytest.mark.parametrize("reduces", [False, True])
def test_costly_exchange_gets_the_advice_unless_the_option_is_set(run: Run, reduces: bool) -> None:
    script = edited(SCRIPT, {"Linear(100, 100)": "Linear(100, 20_000)"})
    slowed = [word for rank in range(4) for word in ("--slow", f"worker-{rank}=send:100ms")]
    outcome = run(script, *slowed, **pods(reduces=reduces))
    assert outcome.code == 0, outcome.output
    (advice,) = (finding["advice"] for finding in outcome.result["findings"] if finding["cause"] == "communication")
    assert ("Set parameterServer.reduceInPod, so that the 2 workers" in advice) != reduces
