"""Local steps: what they lose against Synchronous at equal samples, what they send, and what a slow worker costs.

A small recurrent network reads the source of Python's standard library, byte by byte. Known figures of two workers:
2.8, 4.7 and 6.3 % above Synchronous with 25, 50 and 100 steps (the project ft-diloco).
"""

import csv
import os
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.runs import named, replayed, train

REPEATS = int(os.environ.get("PACELINE_REPEATS", "1"))  # seeds
STEPS, BATCH = 1200, 16  # of each worker
ROUNDS, ENCODINGS = (10, 25, 50, 100), ("BFloat16", "Int8", "Int4")
TEXT = """
import json, pathlib, sysconfig, time, urllib.request, os, torch, paceline
from torch import nn
torch.set_num_threads(1)
torch.manual_seed({seed})
files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
text = torch.frombuffer(bytearray(b"".join(path.read_bytes() for path in files)), dtype=torch.uint8)
parts = text[: len(text) // 65 * 65].view(-1, 65)
parts = parts[torch.randperm(len(parts), generator=torch.Generator().manual_seed(0))]
test, data = parts[:512].long(), torch.utils.data.TensorDataset(parts[512 : 512 + {samples}])

class Reader(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.read, self.tell = nn.Embedding(256, 32), nn.GRU(32, 96, batch_first=True), nn.Linear(96, 256)

    def forward(self, x):
        return self.tell(self.read(self.embed(x))[0])

def loss_of(x):
    return nn.functional.cross_entropy(model(x[:, :-1]).flatten(0, 1), x[:, 1:].flatten())

model = Reader()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.004)
batches = paceline.shard(torch.utils.data.DataLoader(data, batch_size={batch}, shuffle=True, drop_last=True))
model, optimizer = paceline.distribute(model, optimizer, total_steps=len(batches))
for (x,) in batches:
    time.sleep({pause} * (1 + paceline.rank() / 10))
    optimizer.zero_grad()
    loss_of(x.long()).backward()
    optimizer.step()
with torch.no_grad():
    found = loss_of(test).item()
if paceline.rank() == 0:  # who ends first answers no more
    time.sleep(1)  # until the last bytes are counted
    address = json.loads(pathlib.Path(os.environ["PACELINE_OUTPUT"], "endpoints.json").read_text())["metrics"]["worker-0"]
    page = urllib.request.urlopen(address).read().decode()
    sent = [float(line.split()[-1]) for line in page.splitlines() if "gradient_bytes_total" in line and 'sent"' in line]
    first = sum(parameter.nbytes for parameter in model.parameters())  # Worker 0 sends these once.
    print(json.dumps(dict(loss=found, sent=sum(sent), changes=sum(sent) - first)))
"""
SLEEPY = """
import time, torch, paceline
torch.manual_seed(paceline.rank())
model = torch.nn.Linear(64, 64)
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for _ in range(STEPS if paceline.rank() else STEPS // FACTOR):
    optimizer.zero_grad()
    time.sleep(0.02 * (1 if paceline.rank() else FACTOR))
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
"""
SLEEPY_STEPS, SLEEPY_WORKERS = 600, 4
UNEQUAL_STEPS, UNEQUAL_SECONDS = 300, 0.05  # of each of four workers, of which each is a tenth slower than the last


def rows() -> Iterator[str]:
    """Three tables, one line at a time."""
    for table in (loss_rows, slow_rows, unequal_rows):
        yield from table()
        yield ""


def loss_rows() -> Iterator[str]:
    """Loss and traffic at equal samples."""
    yield f"| two workers, {STEPS:,} steps each | loss | above Synchronous | sent, of Synchronous | but for the first weights |"
    yield "|---|---|---|---|---|"
    cases: list[tuple[str, dict[str, Any] | None, int]] = [("Synchronous", None, 2)]
    cases += [(f"LocalSteps, {steps} steps", {"steps": steps}, 2) for steps in ROUNDS]
    cases += [(f"LocalSteps, 50 steps, {encoding}", {"steps": 50, "encoding": encoding}, 2) for encoding in ENCODINGS]
    papers = {"learningRate": 0.7, "momentum": 0.9}
    cases += [("LocalSteps, 50 steps, outer momentum 0.9", {"steps": 50, "outer": papers}, 2)]
    cases += [("one worker alone, with half of the samples", None, 1)]
    taken = [[_read(seed, settings, workers) for _, settings, workers in cases] for seed in range(REPEATS)]
    for index, (name, _, _) in enumerate(cases):
        loss = statistics.median(trial[index]["loss"] for trial in taken)
        above = statistics.median(trial[index]["loss"] / trial[0]["loss"] - 1 for trial in taken)
        less = (statistics.median(trial[0][key] / trial[index][key] for trial in taken) for key in ("sent", "changes"))
        yield f"| {name} | {loss:.3f} | {above:+.1%} | {' | '.join(f'1/{n:.0f}' if n > 2 else '1' for n in less)} |"


def slow_rows() -> Iterator[str]:
    """What a slow worker costs the others, whether it is named, and whether such a run can be replayed."""
    yield "| four workers that sleep, 20 steps a round | step of the others | of no slow one | named | replayed |"
    yield "|---|---|---|---|---|"
    cases = {
        "none is slow, a quorum of 3": (1, 3),
        "one 10 times slower": (10, 3),
        "the same, a quorum of all": (10, 4),
    }
    taken = [[_sleep(*case) for case in cases.values()] for _ in range(REPEATS)]
    for index, name in enumerate(cases):
        seconds = statistics.median(_step_seconds(trial[index]) for trial in taken)
        ratio = statistics.median(_step_seconds(trial[index]) / _step_seconds(trial[0]) for trial in taken)
        who, again = "; ".join(sorted({named(trial[index]) for trial in taken})), replayed(taken[0][index])
        yield f"| {name} | {seconds * 1e3:.1f} ms | {ratio:.3f} | {who} | {again} |"


def unequal_rows() -> Iterator[str]:
    """What a quorum of one loses at equal samples, where no two workers are equally fast.

    Known: 41.13 and 41.35 of perplexity, asynchronous and synchronous (arXiv 2401.09135).
    """
    yield "| four workers, 1 : 1.1 : 1.2 : 1.3 as slow, 25 steps a round | loss | of that of all |"
    yield "|---|---|---|"
    taken = [
        [_read(seed, {"steps": 25, "quorum": quorum}, 4, UNEQUAL_STEPS, UNEQUAL_SECONDS)["loss"] for quorum in (4, 1)]
        for seed in range(REPEATS)
    ]
    for index, name in enumerate(("all", "one")):
        loss = statistics.median(trial[index] for trial in taken)
        yield f"| a quorum of {name} | {loss:.3f} | {statistics.median(trial[index] / trial[0] for trial in taken):.3f} |"


def _read(
    seed: int, settings: dict[str, Any] | None, workers: int, steps: int = STEPS, pause: float = 0.0
) -> dict[str, float]:
    script = TEXT.format(seed=seed, samples=steps * BATCH * workers, batch=BATCH, pause=pause)
    strategy = "LocalSteps" if settings else "Synchronous"
    found, _ = train(script, workers, strategy=strategy, settings=settings)
    return found


def _sleep(factor: int, quorum: int) -> Path:
    """The folder of a run in which worker 0 is so many times slower."""
    script = SLEEPY.replace("STEPS", str(SLEEPY_STEPS)).replace("FACTOR", str(factor))
    return train(script, SLEEPY_WORKERS, strategy="LocalSteps", settings={"steps": 20, "quorum": quorum})[1]


def _step_seconds(run: Path) -> float:
    """Mean time of a step of the workers that are not slow, exchanges included."""
    with (run / "steps.csv").open() as opened:
        steps = (row for row in csv.DictReader(opened) if row["worker"] != "0" and int(row["step"]) > 20)
        return statistics.fmean(float(row["wall"]) for row in steps)
