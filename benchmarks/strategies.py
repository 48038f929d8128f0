"""Strategies: time to a loss with eight workers, as Synchronous takes so many times as long.

Once one worker is ten times slower than the others, once half of each step's time is the same for all and the other half
exponentially distributed (jitter), and once all of it is. Workers sleep in the place of computing. An update of one
gradient has an eighth of the learning rate of one that is the mean of all, so that each sample counts alike.
"""

import os
import statistics
from collections.abc import Iterator

from benchmarks.runs import train
from benchmarks.stragglers import time_to

# eight processes on two cores take 0.02 s a step themselves
WORKERS = 8
STEP_SECONDS = 0.2
FACTOR = 10
ROUNDS = 40
# of 1 at the beginning; the learning rate
LOSS = 0.1
RATE = 0.02
REPEATS = int(os.environ.get("PACELINE_REPEATS", "1"))
CASES = {  # and how many STEP_SECONDS a step takes: of worker `rank`, with `draw` exponentially distributed, mean 1
    "one worker 10 times slower": f"{FACTOR} if rank == {WORKERS - 1} else 1",
    "exponential jitter, as long as the rest": "0.5 + 0.5 * draw",
    "steps of exponential length": "draw",
}
STRATEGIES = ("BackupWorkers", "Asynchronous", "Ringmaster", "DelayAdaptive", "StaleSynchronous")
SCRIPT = """
import random, time, torch, paceline
torch.set_num_threads(1)
torch.manual_seed(0)
x = torch.randn({samples}, 16)
target = torch.randn(16, 1)
data = torch.utils.data.TensorDataset(x, x @ target / target.norm())
model = torch.nn.Linear(16, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr={rate})
batches = paceline.shard(torch.utils.data.DataLoader(data, batch_size=32, shuffle=True))
model, optimizer = paceline.distribute(model, optimizer)
chance = random.Random(paceline.rank())
for x, y in batches:
    rank, draw = paceline.rank(), chance.expovariate(1)
    time.sleep({seconds} * ({times}))
    optimizer.zero_grad()
    loss = (model(x) - y).square().mean()
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""


def rows() -> Iterator[str]:
    """A table, with a line for each strategy."""
    yield f"| strategy | {' | '.join(CASES)} |"
    yield f"|---|{'---|' * len(CASES)}"
    taken = [
        {
            (strategy, case): _seconds(strategy, case)
            for case in CASES.values()
            for strategy in ("Synchronous", *STRATEGIES)
        }
        for _ in range(REPEATS)
    ]
    for strategy in STRATEGIES:
        ratios = [
            statistics.median(trial["Synchronous", case] / trial[strategy, case] for trial in taken)
            for case in CASES.values()
        ]
        yield f"| {strategy} | {' | '.join(f'{ratio:.1f}' for ratio in ratios)} |"


def _seconds(strategy: str, times: str) -> float:
    """From the first step until the loss is reached."""
    means = strategy in ("Synchronous", "BackupWorkers")
    script = SCRIPT.format(
        samples=WORKERS * ROUNDS * 32, rate=RATE if means else RATE / WORKERS, seconds=STEP_SECONDS, times=times
    )
    _, folder = train(script, WORKERS, strategy=strategy)
    return time_to(folder / "steps.csv", LOSS, WORKERS) + STEP_SECONDS  # that of the first step
