"""Helpers for trainer/training/backends/all_reduce/repair/test_ring_min_replicas.py and the tests that build on it."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.support.runs import manifest
from tests.support.trainer.min_replicas import WAIT_WHILE_HELD

WORKERS, SIZE = 3, 4
SAMPLES = WORKERS * SIZE * 12
# After each step, the gradient of `used` shows which samples the workers trained on.
SCRIPT = f"""
import os, time, torch, paceline
from torch import nn
class Steps(torch.optim.lr_scheduler.LRScheduler):  # Other registered objects would rule out a replacement.
    def __init__(self): pass
    made = 0
    def state_dict(self): return {{"made": self.made}}
    def load_state_dict(self, held): self.made = held["made"]
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.used = nn.Parameter(torch.zeros({SAMPLES}))
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 1))
    def forward(self, which, x):
        return self.layers(x).square().mean() + self.used[which].sum()
torch.manual_seed(3)
{WAIT_WHILE_HELD}
data = torch.utils.data.TensorDataset(torch.arange({SAMPLES}), torch.randn({SAMPLES}, 6))
model = Net()
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9))
schedule, steps = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.9), Steps()
paceline.state(schedule=schedule, steps=steps)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size={SIZE}, shuffle=True))
log, last = open(f"{{os.environ['SEEN']}}-{{paceline.rank()}}", "a"), os.environ["SEEN"] + "-last"
for epoch in range(1000):
    for which, x in loader:
        time.sleep(0.08)
        optimizer.zero_grad()
        loss = model(which, x)
        loss.backward()
        optimizer.step()
        schedule.step()
        steps.made += 1
        print(steps.made, epoch, *model.used.grad.nonzero().flatten().tolist(), file=log, flush=True)
        paceline.report(loss=loss.item())
    if os.path.exists(last) and epoch >= int(open(last).read()): break
"""


def asked() -> dict[str, Any]:
    document = manifest(["python", "train.py"], "AllReduce", workers=WORKERS, checkpoint={"everySteps": 1000})
    document["spec"]["workers"] |= {"minReplicas": 2, "onLoss": "Continue"}
    return document


def finish_soon(folder: Path) -> None:
    """End the script at an epoch that no worker has reached yet."""
    epochs = [line[1] for worker in range(WORKERS) for line in lines(folder, worker)]
    (folder / "last").write_text(str(max(epochs) + 3))
    (folder / "last").rename(folder / "seen-last")


def lines(folder: Path, worker: int) -> list[list[int]]:
    file = folder / f"seen-{worker}"
    return [[int(word) for word in line.split()] for line in file.read_text().splitlines()] if file.exists() else []


def trained(folder: Path, workers: Sequence[int]) -> dict[int, list[int]]:
    """Return each epoch's samples, and check that the workers' records of each step agree."""
    steps: dict[tuple[int, int], set[int]] = defaultdict(set)
    for worker in workers:
        for step, epoch, *items in lines(folder, worker):
            known = steps[step, epoch]
            assert known.issubset(items) or known.issuperset(items), (worker, step)
            known.update(items)
    samples: dict[int, list[int]] = defaultdict(list)
    for (_, epoch), each in sorted(steps.items()):
        samples[epoch] += each
    return samples


def each_sample_once(folder: Path, workers: Sequence[int] = range(WORKERS)) -> None:
    """Check that each epoch used every sample once, according to these workers.

    Leave out a worker that replays steps: after resharding it may read other samples in them.
    """
    by_epoch = trained(folder, workers)
    assert sorted(by_epoch) == list(range(len(by_epoch)))
    for epoch, samples in by_epoch.items():
        assert set(samples) == set(range(SAMPLES)), f"epoch {epoch} lost a sample"
        assert len(samples) < SAMPLES + WORKERS, f"epoch {epoch} repeats more samples than padding needs"
