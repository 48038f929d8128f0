"""After an overflow on any worker, Accelerate's schedule does what it does in one process."""

import pytest

pytestmark = pytest.mark.slow
SCRIPT = """
import torch, paceline
from paceline.integrations.accelerate import Accelerator

accelerator = Accelerator(cpu=True)
accelerator.scaler = torch.amp.GradScaler("cpu")  # Accelerate creates one only for a GPU.
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
model, optimizer, prepared = accelerator.prepare(model, optimizer, schedule)
seen = []
for step in range(3):
    optimizer.zero_grad()
    accelerator.backward(model(torch.ones(2)).sum() * (torch.inf if (step, paceline.rank()) == (1, 1) else 1))
    optimizer.step()
    prepared.step()
    seen.append((accelerator.optimizer_step_was_skipped, schedule.last_epoch // paceline.world_size()))
print("seen", seen)
"""


def test_schedule_does_not_advance_on_an_update_that_the_servers_skip(run):
    outcome = run(SCRIPT, workers=2)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("seen [(False, 1), (True, 1), (False, 2)]") == 2, outcome.output
