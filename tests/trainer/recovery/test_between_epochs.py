"""A resume does not repeat changes that a script makes between epochs or only once."""

import pytest

from paceline.checkpoint.storage import checkpoint_folder
from tests.support.runs import Run

SCRIPT = """
import copy, torch, paceline
torch.manual_seed(1)
class Count:
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
class Student(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)
    def forward(self, x): return self.net(x), self.teacher(x)
count, model = Count(), Student()
optimizer = torch.optim.SGD(model.net.parameters(), lr=0.05, momentum=0.5)
model, optimizer = paceline.distribute(model, optimizer)
paceline.state(count=count)
data = torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=2, shuffle=True)
for epoch in range(3):
    for x in paceline.shard(data):
        count.made += 1
        if count.made == 10: model.net[0].requires_grad_(False)
        optimizer.zero_grad()
        mine, told = model(x)
        (mine - 0.9 * told - x.sum(1, keepdim=True)).pow(2).mean().backward()
        optimizer.step()
        if count.made % 10 == 0: optimizer.state.clear()  # as for low-rank updates that are merged now and then
    model.teacher.load_state_dict(model.net.state_dict())
    with torch.no_grad(): model.net[2].weight.mul_(0.9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.sweep_except("Synchronous")
def test_resume_does_not_repeat_between_epoch_changes(run: Run, strategy: str) -> None:
    settings = {"strategy": strategy, "workers": 2, "checkpoint": {"everySteps": 10, "keep": 9}}
    whole = run(SCRIPT, **settings)
    assert whole.code == 0, whole.output
    saved = checkpoint_folder.complete(whole.folder / "checkpoints")
    assert len(saved) > 1, "one that is due while another is being written is left out"
    for path in saved:  # of 48 steps, 16 in an epoch
        step = int(path.name.partition("-")[2])
        again = run(SCRIPT, "--resume", str(path), **settings)
        assert again.code == 0, again.output
        assert f"from step {step} " in again.output
        assert again.result["weights_sha256"] == whole.result["weights_sha256"], step


TWO_MODELS = """
import torch, paceline
from torch import nn
torch.manual_seed(1)
models = [nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)) for _ in range(2)]
(first, first_optimizer), (second, second_optimizer) = (
    paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.05)) for model in models
)
for x in paceline.shard(torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=4)):
    first_optimizer.zero_grad()
    first(x).square().mean().backward()
    first_optimizer.step()
    second_optimizer.zero_grad()
    (second(x) - first(x).detach()).square().mean().backward()
    second_optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
@pytest.mark.sweep_except("AllReduce")
def test_buffers_changed_between_optimizer_steps_are_restored(run: Run, strategy: str) -> None:
    settings = {"strategy": strategy, "checkpoint": {"everySteps": 6}}
    whole = run(TWO_MODELS, **settings)
    assert whole.code == 0, whole.output
    oldest = checkpoint_folder.complete(whole.folder / "checkpoints")[-1]
    again = run(TWO_MODELS, "--resume", str(oldest), **settings)
    assert again.code == 0, again.output
    assert again.result["weights_sha256"] == whole.result["weights_sha256"]
