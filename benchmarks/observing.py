"""What observing costs an unmodified DDP or FSDP2 script.

A shared machine's speed drifts by more than the effect. So one job under torchrun and one under Paceline are alive together
and take turns of a few steps. Paceline's other processes slow down both jobs, so their CPU time is reported separately.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from multiprocessing.connection import Listener
from pathlib import Path

import psutil

from benchmarks.runs import environment, launched

WORKERS = 2
LAUNCHES = 2
TURNS = 30  # Per launch and job.
STEPS = 2  # Per turn.
WARM_UP = 12  # Turns. Paceline compares the workers' batches and weights during the first steps.
LIMIT = 0.01
WRAPPERS = {
    "DDP": "model = torch.nn.parallel.DistributedDataParallel(model)",
    "FSDP2": """
from torch.distributed.fsdp import fully_shard
mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
for part in (*model, model):
    fully_shard(part, mesh=mesh)
""",
}
# A transformer with 3.2 million parameters, and 512 tokens per worker and step.
SCRIPT = """
import os, time, torch, torch.distributed as dist
from multiprocessing.connection import Client
dist.init_process_group("gloo")
torch.manual_seed(0)
layers = [torch.nn.TransformerEncoderLayer(256, 4, 1024, dropout=0.0, batch_first=True) for _ in range(4)]
model = torch.nn.Sequential(*layers)
{wrap}
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
torch.manual_seed(dist.get_rank())
x = torch.randn(8, 64, 256)

referee = Client({address!r})
referee.send(os.getpid())
while steps := referee.recv():
    start = time.perf_counter()
    for _ in range(steps):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    referee.send((time.perf_counter() - start) / steps)
dist.destroy_process_group()
"""


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield "| script | step under torchrun | cost in the step | 95% interval | other processes, share of all CPUs | limit |"
    yield "|---|---|---|---|---|---|"
    for name, wrap in WRAPPERS.items():
        launches = [_compare(wrap) for _ in range(LAUNCHES)]
        pairs = [pair for own, _ in launches for pair in own]
        costs = sorted(observed / plain - 1 for plain, observed in pairs)
        half = round(0.98 * len(costs) ** 0.5)  # The ranks that bound a median with 95% confidence.
        low, high = costs[len(costs) // 2 - half], costs[len(costs) // 2 + half]
        yield (
            f"| {name} | {1e3 * statistics.median(plain for plain, _ in pairs):.0f} ms | {statistics.median(costs):+.2%} "
            f"| {low:+.2%} to {high:+.2%} | {statistics.mean(share for _, share in launches):.2%} | {LIMIT:.0%} |"
        )


class Job:
    """One running job, whose workers step when they are told to."""

    def __init__(self, stack: ExitStack, wrap: str, is_observed: bool) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-bench-")))
        listener = stack.enter_context(Listener(str(folder / "referee"), backlog=WORKERS))
        script = SCRIPT.format(wrap=wrap, address=listener.address)
        if is_observed:
            command, _ = launched(script, WORKERS, "AllReduce", {}, None, 0)
        else:
            (folder / "train.py").write_text(script)
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
            command = [*torchrun, f"--nproc-per-node={WORKERS}", str(folder / "train.py")]
        self._process = stack.enter_context(subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL))
        self._workers = [listener.accept() for _ in range(WORKERS)]
        self._pids = {worker.recv() for worker in self._workers}
        for worker in self._workers:
            stack.callback(worker.send, 0)

    def turn(self) -> float:
        """Make a few steps, and return the seconds per step."""
        for worker in self._workers:
            worker.send(STEPS)
        return max(float(worker.recv()) for worker in self._workers)

    def other_cpu_seconds(self) -> float:
        """Return the CPU time of the job's processes that are not workers."""
        root = psutil.Process(self._process.pid)
        return sum(sum(each.cpu_times()[:2]) for each in (root, *root.children(True)) if each.pid not in self._pids)


def _compare(wrap: str) -> tuple[list[tuple[float, float]], float]:
    """Return pairs of step times without and with Paceline, and the extra share of all CPUs that its processes take."""
    with ExitStack() as stack:
        jobs = plain, observed = Job(stack, wrap, is_observed=False), Job(stack, wrap, is_observed=True)
        for job in jobs * WARM_UP:
            job.turn()
        start = time.monotonic()
        extra = plain.other_cpu_seconds() - observed.other_cpu_seconds()
        turns = [{job: job.turn() for job in jobs[:: -1 if number % 2 else 1]} for number in range(TURNS)]
        extra += observed.other_cpu_seconds() - plain.other_cpu_seconds()
        share = extra / (time.monotonic() - start) / psutil.cpu_count()
    return [(times[plain], times[observed]) for times in turns], share
