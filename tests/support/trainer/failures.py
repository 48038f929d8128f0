"""Helpers for trainer/launch/test_failures.py and the tests that build on it."""

from tests.support.script_edits import edited

SCRIPT = """
import torch, paceline
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
#SETUP
model, optimizer = paceline.distribute(model, optimizer)
#AFTER
for step in range(30):
    #STEP
    optimizer.zero_grad()
    model(torch.ones(3, 4)).sum().backward()
    optimizer.step()
"""


def with_line(mark: str, line: str) -> str:
    return edited(SCRIPT, {f"#{mark}": line})
