"""Are leaks announced before half the time to the kill, and do healthy trainings get no warning?

All trainings run at once under `paceline observe`. Their memory is real, but the limit is simulated: each ends when the
anonymous memory of its processes has grown by 800 MB.
"""

import json
import multiprocessing
import os
import random
import subprocess
import sys
import tempfile
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch.utils.data import DataLoader

from benchmarks.runs import environment
from paceline.base import cgroups
from paceline.diagnosis.observe import rank_logs

ROOM = 800e6
HEALTHY_SECONDS = 75
LEAK_SECONDS = 140
STEP_SECONDS = 0.2
ROWS_A_MEGABYTE = 250  # Of the model's output.
Losses = Iterator[torch.Tensor]
Forward = Callable[[float], torch.Tensor]  # It returns a loss whose graph holds this many MB.


def retained_graphs(megabytes: int, forward: Forward) -> Losses:
    """Add up a metric without detaching it."""
    total = torch.zeros(())
    while True:
        total += forward(megabytes)
        yield forward(0.1)


def loader(megabytes: int, forward: Forward, shuffles: bool = True, is_array: bool = False) -> Losses:
    """Read a dataset in four processes, which copy each page with a reference count that they change."""
    rows = megabytes * 500
    data: Any = np.ones((rows, 250)) if is_array else [os.urandom(2000) for _ in range(rows)]
    batches = DataLoader(data, 800, shuffles, num_workers=4, collate_fn=len, persistent_workers=not shuffles)
    for _ in chain.from_iterable(repeat(batches)):
        yield forward(0.1)


def cache(megabytes: int, forward: Forward) -> Losses:
    """Fill a bounded cache by 2 MB in each step."""
    kept = deque[torch.Tensor](maxlen=megabytes // 2)
    while True:
        kept.append(torch.ones(500_000))
        yield forward(0.1)


def page_cache(megabytes: int, forward: Forward) -> Losses:
    """Read through a mapped file."""
    data = np.memmap(f"data-{megabytes}", mode="w+", shape=(250, megabytes * 4000))
    for row in chain.from_iterable(repeat(data)):
        yield forward(0.1) + int(row[::4096].sum())


def warm_up(megabytes: int, forward: Forward) -> Losses:
    """Allocate a tenth of what is missing in each step."""
    kept: list[torch.Tensor] = []
    while True:
        kept.append(torch.ones(int(megabytes * 25_000 * 0.9 ** len(kept))))
        yield forward(0.1)


def varying_lengths(megabytes: int, forward: Forward) -> Losses:
    """Train on mostly short batches, and a few long ones."""
    lengths = random.Random(megabytes)
    while True:
        yield forward(min(megabytes, megabytes / 50 * lengths.paretovariate(1)))


def evaluation(megabytes: int, forward: Forward) -> Losses:
    """Collect predictions for 5 s after every 60 steps."""
    while True:
        yield from map(forward, repeat(0.1, 60))
        predictions = []
        for _ in range(25):
            predictions.append(torch.ones(megabytes * 10_000))
            time.sleep(STEP_SECONDS)
        predictions.clear()


LEAKS = {
    "retained graphs, 2 MB a step": partial(retained_graphs, 2),
    "retained graphs, 8 MB a step": partial(retained_graphs, 8),
    "copy-on-write, shuffled": partial(loader, 350),
    "copy-on-write, in order": partial(loader, 480, shuffles=False),
}
HEALTHY = {
    f"{name}, {size} MB": partial(losses, size)
    for name, losses, sizes in list[tuple[str, Callable[..., Losses], tuple[int, ...]]](
        [
            ("cache", cache, (50, 100, 150, 200)),
            ("page cache", page_cache, (400, 1000)),
            ("warm-up", warm_up, (100, 250, 500)),
            ("varying lengths", varying_lengths, (20, 50, 100)),
            ("evaluation", evaluation, (100, 300, 500)),
            ("loaders with a list", loader, (20, 40, 60)),
            ("loaders with an array", partial(loader, is_array=True), (100, 400)),
        ]
    )
    for size in sizes
}


def rows() -> Iterator[str]:
    """Yield the table and the score, one line at a time."""
    yield "| training | first warning (s) | part | predicted kill (s) | kill (s) | right |"
    yield "|---|---|---|---|---|---|"
    right = set()
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as folder:
        command = [sys.executable, "-m", "paceline.cli", "observe", f"--run-dir={folder}/run", "--"]
        command += [sys.executable, "-m", __name__, folder]
        subprocess.run(command, env=environment(), check=True, stdout=subprocess.DEVNULL)
        links = {int(os.readlink(link)): link for link in Path(folder).rglob(".process-*")}
        for name in LEAKS | HEALTHY:
            pid, start, kill = json.loads(Path(folder, name).read_text())
            at, part, predicted = next(_warnings(links[pid], start), (0.0, "", 0.0))
            if 0 < at < kill / 2 if name in LEAKS else not (at or kill):
                right.add(name)
            cells = name, round(at), part, round(predicted), round(kill), "yes" if name in right else "no"
            yield f"| {' | '.join(str(cell or '') for cell in cells)} |"
    yield f"\n{len(right & LEAKS.keys())} of {len(LEAKS)} leaks are announced before half the time to the kill."
    yield f"{len(right & HEALTHY.keys())} of {len(HEALTHY)} healthy trainings get no warning."


def _warnings(link: Path, start: float) -> Iterator[tuple[float, str, float]]:
    (log,) = link.parent.glob(f"rank-{link.stem.removeprefix('.process-')}-of-*")
    at = 0.0
    for record in rank_logs.DECODER.decode_lines(log.read_bytes()):
        at = record.steps[-1].time - start if record.steps else at
        if record.worker and record.worker.memory:
            yield from ((at, each.part, at + each.seconds_left) for each in record.worker.memory.urgent())


def _used() -> int:
    processes = multiprocessing.current_process(), *multiprocessing.active_children()
    return sum(cgroups.sizes(Path(f"/proc/{each.pid}/smaps_rollup"))["Pss_Anon"] for each in processes)


def _train(name: str, model: torch.nn.Module, optimizer: torch.optim.Optimizer, wait: Callable[[], int]) -> None:
    limit = _used() + ROOM
    room = ROOM
    start = 0.0
    losses = (LEAKS | HEALTHY)[name](lambda size: model(torch.ones(int(size * ROWS_A_MEGABYTE), 2)).relu_().mean())
    with mock.patch.object(cgroups.MemoryLimits, "room", side_effect=lambda: max(0, int(room))):
        for step, loss in enumerate(losses):
            if not step:
                wait()  # No other training's start-up disturbs the steps.
                start = time.time()
            room = room if step % 4 else limit - _used()
            if room < 0 or time.time() - start > (LEAK_SECONDS if name in LEAKS else HEALTHY_SECONDS):
                break
            time.sleep(STEP_SECONDS)
            torch.autograd.backward(loss)
            optimizer.step()
    Path(name).write_text(json.dumps([os.getpid(), start, time.time() - start if room < 0 else 0]))


def main() -> None:
    """Fork all trainings, which share one import of torch."""
    warnings.filterwarnings("ignore", "This DataLoader will create")
    os.chdir(sys.argv[1])
    multiprocessing.set_start_method("fork")
    model = torch.nn.Linear(2, 1000)
    optimizer = torch.optim.SGD(model.parameters())
    shared = model, optimizer, multiprocessing.Barrier(len(LEAKS | HEALTHY), timeout=LEAK_SECONDS).wait
    processes = [multiprocessing.Process(target=_train, args=(name, *shared)) for name in LEAKS | HEALTHY]
    for process in processes:
        process.start()
    for process in processes:
        process.join()


if __name__ == "__main__":
    main()
