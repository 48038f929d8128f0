"""A pod whose gradients alone are not finite is quarantined, replaced and reported in the status."""

import pytest

from tests.cluster.conftest import Trainings, training

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SCRIPT = """
import os, time, torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
model, optimizer = paceline.distribute(model, optimizer)
for step in range(1, 600):
    time.sleep(0.1)
    optimizer.zero_grad()
    loss = model(torch.ones(2, 4)).square().mean()
    if paceline.rank() == 1 and step > 250 and int(os.environ["PACELINE_INCARNATION"]) < 20:
        loss = loss * float("nan")
    loss.backward()
    optimizer.step()
"""


def test_quarantined_pod_is_replaced(trainings: Trainings) -> None:
    """Only the first pod, created within 20 s of the start, produces NaN gradients."""
    trainings.apply(training("odd", ["python", "-c", SCRIPT], workers=2, strategy="Asynchronous"))
    trainings.until("odd", reason="Training")
    status = trainings.wait("odd")
    assert (status["phase"], status["attempt"]) == ("Succeeded", 0)
    assert status["restartsByReason"] == {"worker": {"quarantine": 1}}
    (condition,) = (c for c in status["conditions"] if c["type"] == "Quarantined")
    assert condition["status"] == "True"
    assert "worker-1 was quarantined" in condition["message"]
    assert "WorkerQuarantined" in trainings.kubectl("describe", "dt", "odd")
