"""Measure how long the other workers are delayed when one of four is killed.

A worker's delay is its longest step around the kill, minus its median step, and each kill counts the longest delay. A
replacement joins some seconds later, and that delay is shown separately.

If the only server of a large model is killed, all processes restart from the newest checkpoint. The table compares the time
until the next step has ended with that of the first start, and shows how long the server reads the checkpoint.
"""

import csv
import json
import os
import random
import signal
import statistics
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from benchmarks.chaos import Run, wait_until_all_train
from benchmarks.peers import environment_of

WORKERS, KILLS = 4, 9
EVERY_SECONDS = 8.0  # a new process needs about half of it until it trains
STEP_SECONDS = 0.03
SERVER_KILLS = 3
LAST_STEP_SECONDS = 1.0  # a step that had been made may be written down after the kill
SCRIPT = f"""
import time, torch, paceline
torch.set_num_threads(1)
model = torch.nn.Linear(64, 1)
data = torch.utils.data.TensorDataset(torch.randn(400_000, 64))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for epoch in range(1000):
    for (x,) in paceline.shard(torch.utils.data.DataLoader(data, batch_size=16, shuffle=True)):
        time.sleep({STEP_SECONDS})
        optimizer.zero_grad()
        loss = model(x).square().mean()
        loss.backward()
        optimizer.step()
        paceline.report(loss=loss.item())
"""
LARGE = """
import torch, paceline
torch.set_num_threads(1)
model = torch.nn.Linear(16384, 16384, bias=False)  # 1 GiB
data = torch.utils.data.TensorDataset(torch.randn(1000, 16384))
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.001))
for epoch in range(1000):
    for (x,) in paceline.shard(torch.utils.data.DataLoader(data)):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
"""


def rows() -> Iterator[str]:
    """A table, with a line for each mode."""
    yield "| mode | median step | held up by a kill | at most | by letting another in | at most |"
    yield "|---|---|---|---|---|---|"
    for mode in ("AllReduce", "Synchronous", "Asynchronous"):
        step, lost, joined = measure(mode)
        cells = [f"{statistics.median(seconds):.3f} s | {max(seconds):.3f} s" for seconds in (lost, joined)]
        yield f"| {mode} | {step * 1000:.0f} ms | {' | '.join(cells)} |"
    yield ""
    yield from server_rows()


def measure(mode: str) -> tuple[float, list[float], list[float]]:
    """Seconds of a step, and of each kill those that it and its successor cost the others."""
    least = WORKERS if mode == "Asynchronous" else WORKERS - 1
    run, chance, kills = Run(mode, SCRIPT, WORKERS, least), random.Random(1), list[tuple[float, int]]()
    try:
        wait_until_all_train(run)
        for _ in range(KILLS):
            time.sleep(EVERY_SECONDS)
            victim = chance.choice(run.workers())
            kills.append((time.time(), _number(victim)))
            os.kill(victim, signal.SIGKILL)
        time.sleep(EVERY_SECONDS)
    finally:
        run.end()
    ends = _ends(run.folder / "steps.csv")
    step = statistics.median(b - a for each in ends.values() for a, b in pairwise(each))
    lost, joined = list[float](), list[float]()
    for moment, worker in kills:
        others = [each for other, each in ends.items() if other != worker]
        back = min((end for end in ends[worker] if end > moment + 1), default=moment + EVERY_SECONDS)
        lost.append(max(_longest(each, moment, moment + 1) for each in others) - step)
        joined.append(max(_longest(each, moment + 1, back + 0.5) for each in others) - step)
    return step, lost, joined


def server_rows() -> Iterator[str]:
    """A table of what a lost server costs: all begin again, and read the checkpoint."""
    yield "| killed | until the next step | that the first took | more | reading the checkpoint took |"
    yield "|---|---|---|---|---|"
    run = Run("Synchronous", LARGE, workers=1, least=1)
    try:
        saved = _wait_for(run, lambda status: status["checkpoint"]["step"])
        first = _first_end(run, 0.0) - min(psutil.Process(pid).create_time() for pid in run.processes("ps"))
        for number in range(1, SERVER_KILLS + 1):
            (server,), moment = run.processes("ps"), time.time()
            os.kill(server, signal.SIGKILL)
            _wait_for(run, lambda status: status["checkpoint"]["resumed_from"] and status["checkpoint"]["step"] > saved)  # noqa: B023 - of this round
            saved = run.status()["checkpoint"]["step"]
            took = _first_end(run, moment + LAST_STEP_SECONDS) - moment
            yield f"| {number} | {took:.2f} s | {first:.2f} s | {took - first:.2f} s | {_reading(run):.2f} s |"
    finally:
        run.end()


def _wait_for(run: Run, found: Callable[[dict[str, Any]], int | None]) -> int:
    """What is found in the status, once it is there."""
    limit = time.monotonic() + 300
    while time.monotonic() < limit:
        status = run.status()
        if status and not status["missing"] and (it := found(status)):
            return it
        time.sleep(0.2)
    raise RuntimeError("the training makes no progress")


def _first_end(run: Run, since: float) -> float:
    """When the first step after this moment ended, in Unix time."""
    return min(end for each in _ends(run.folder / "steps.csv").values() for end in each if end > since)


def _reading(run: Run) -> float:
    """Seconds that the server of now took to read the checkpoint that it began with."""
    endpoints = json.loads((run.folder / "endpoints.json").read_text())
    with urllib.request.urlopen(endpoints["metrics"]["ps-0"]) as page:
        return next(
            float(line.split()[-1])
            for line in page.read().decode().splitlines()
            if line.startswith("paceline_checkpoint_duration_seconds_sum") and 'op="restore"' in line
        )


def _number(pid: int) -> int:
    """Which worker this process is."""
    return next(int(each.rpartition(b"=")[2]) for each in environment_of(pid) if each.startswith(b"PACELINE_ORDINAL="))


def _ends(file: Path) -> dict[int, list[float]]:
    """When each worker's steps ended, in Unix time."""
    found = defaultdict(list)
    with file.open() as lines:
        for row in csv.DictReader(lines):
            found[int(row["worker"])].append(float(row["time"]))
    return {worker: sorted(each) for worker, each in found.items()}


def _longest(ends: list[float], since: float, until: float) -> float:
    """The longest step that began before `until` and ended after `since`."""
    return max((b - a for a, b in pairwise(ends) if b > since and a < until), default=0.0)
