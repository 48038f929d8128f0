"""Checkpoints: the time of a 10 ms step that saves every 10 s, and for how long saving 1 GiB stops the training.

Means over all steps, not medians, so that those that save count. Both sides read through a DataLoader. The copy that
the stop is compared with is into fresh memory, as that of a checkpoint is. After step 10 workers also compare their
weights, so that another one saves.
"""

import statistics
from collections.abc import Iterator

from benchmarks.runs import processes, train
from benchmarks.steps import PLAIN

REPEATS = 5
WORKERS = 2
NET = """
import json, sys, time, statistics, torch
torch.set_num_threads(1)
torch.manual_seed(0)
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*[torch.nn.Linear(128, 128) for _ in range(4)])
    def forward(self, x):
        time.sleep(0.01)
        return self.layers(x)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
data = torch.utils.data.TensorDataset(torch.randn({samples}, 128))
"""
LOOP = """
times, start = [], 0.0
for x, in loader:
    optimizer.zero_grad()
    loss = model(x).square().mean()
    loss.backward()
    optimizer.step()
    {report}
    now = time.perf_counter()
    times.append(now - start)
    start = now
print(json.dumps({{"seconds": statistics.mean(times[100:])}}))
"""
STEPS = 2500
WITH_SAMPLER = """
sampler = torch.utils.data.DistributedSampler(data)
loader = torch.utils.data.DataLoader(data, batch_size=16, sampler=sampler)
"""
OURS = """
import paceline
model, optimizer = paceline.distribute(model, optimizer)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=16, shuffle=True))
"""
LARGE = """
import json, time, statistics, torch, paceline
torch.set_num_threads(1)
model = torch.nn.Linear(16384, 16384, bias=False)  # 1 GiB
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
data = torch.utils.data.TensorDataset(torch.randn(21, 16384))
times, copies, start = [], [], 0.0
for x, in paceline.shard(torch.utils.data.DataLoader(data, batch_size=1)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    now = time.perf_counter()
    times.append(now - start)
    begun = time.perf_counter()
    copy = model.weight.detach().clone()
    copies.append(time.perf_counter() - begun)
    del copy
    start = time.perf_counter()
saving = [t for number, t in enumerate(times, 1) if number % 9 == 0]
others = [t for number, t in enumerate(times, 1) if number in (5, 7, 14, 16)]
stop = statistics.median(saving) - statistics.median(others)
print(json.dumps({"stop": stop, "copy": statistics.median(copies)}))
"""


def rows() -> Iterator[str]:
    """The tables, one line at a time."""
    yield "| plain DDP | AllReduce | of DDP | saving every 10 s | of DDP |"
    yield "|---|---|---|---|---|"
    rounds = [_once() for _ in range(REPEATS)]
    plain, ring, saving = (1e3 * statistics.median(r[i] for r in rounds) for i in range(3))
    ring_ratio, saving_ratio = (statistics.median(r[i] / r[0] for r in rounds) for i in (1, 2))
    yield f"| {plain:.2f} ms | {ring:.2f} ms | {ring_ratio:.3f} | {saving:.2f} ms | {saving_ratio:.3f} |"
    yield ""
    yield "| 1 GiB in | training stops for | copying takes | ratio |"
    yield "|---|---|---|---|"
    for strategy in ("AllReduce", "Synchronous"):
        found = [train(LARGE, 1, strategy=strategy, checkpoint={"everySteps": 9})[0] for _ in range(REPEATS)]
        stop, copy = (statistics.median(trial[key] for trial in found) for key in ("stop", "copy"))
        yield f"| {strategy} | {stop:.2f} s | {copy:.2f} s | {statistics.median(i['stop'] / i['copy'] for i in found):.2f} |"


def _once() -> tuple[float, float, float]:
    net = NET.format(samples=16 * WORKERS * STEPS)
    plain = processes(net + PLAIN + WITH_SAMPLER + LOOP.format(report=""), WORKERS)["seconds"]
    ours = net + OURS + LOOP.format(report="paceline.report(loss=loss)")
    ring = train(ours, WORKERS, strategy="AllReduce")[0]["seconds"]
    saving = train(ours, WORKERS, strategy="AllReduce", checkpoint={"everySeconds": 10})[0]["seconds"]
    return plain, ring, saving
