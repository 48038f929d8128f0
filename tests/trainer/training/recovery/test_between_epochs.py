"""A resume does not repeat changes that a script makes between epochs or only once."""

from contextlib import nullcontext

import pytest
import torch

from tests.support import checkpoint_folder
from tests.support.runs import Run
from tests.support.trainer.resume_data_position import Script, shuffled
from tests.support.trainer.sampling import no_counting_for_others  # noqa: F401 - a fixture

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
        mine, target = model(x)
        (mine - 0.9 * target - x.sum(1, keepdim=True)).pow(2).mean().backward()
        optimizer.step()
        if count.made % 10 == 0: optimizer.state.clear()  # as for low-rank updates that are merged now and then
    model.teacher.load_state_dict(model.net.state_dict())
    with torch.no_grad(): model.net[2].weight.mul_(0.9)
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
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
def test_buffers_changed_between_optimizer_steps_are_restored(run: Run, strategy: str) -> None:
    settings = {"strategy": strategy, "checkpoint": {"everySteps": 6}}
    whole = run(TWO_MODELS, **settings)
    assert whole.code == 0, whole.output
    oldest = checkpoint_folder.complete(whole.folder / "checkpoints")[-1]
    again = run(TWO_MODELS, "--resume", str(oldest), **settings)
    assert again.code == 0, again.output
    assert again.result["weights_sha256"] == whole.result["weights_sha256"]


@pytest.mark.parametrize("skips_epochs", [True, False])
@pytest.mark.parametrize("step", [2, 6, 8, 10])
def test_registered_generator_repeats_its_draws_before_the_resumed_epoch(skips_epochs: bool, step: int) -> None:
    def train(script: Script) -> list[list[float]]:
        generator = torch.Generator().manual_seed(1)
        script.state(generator=generator)
        batches = script.shard(shuffled())
        for _ in batches.epochs(3) if skips_epochs else range(3):
            of_epoch = torch.rand(1, generator=generator)
            for _ in batches:
                script.step(of_epoch + torch.rand(1, generator=generator))
        return [seen[0] for seen in script.seen]

    whole = Script(0, {}, b"", (step,))
    assert train(whole)[step:] == train(Script(0, {}, whole.states[step], ()))


def test_new_iterator_in_each_epoch_yields_a_dry_run_batch() -> None:
    whole = Script(0, {}, b"", (6,))
    for _ in range(2):
        for x in whole.shard(x for x in torch.arange(8)):
            whole.step(x)
    resumed = Script(0, {}, whole.states[6], ())
    resumed.worker.training.needs_dry_runs = True
    resumed.worker.training.dry_run = nullcontext
    assert [[int(x) for x in resumed.shard(x for x in torch.arange(8))] for _ in range(2)] == [[0], [4, 6]]
