"""Measure what `paceline observe` and both launchers cost DDP, FSDP2 and Trainer scripts, after their first minute.

A shared machine's speed drifts by more than the effect. So the jobs are alive together, and take turns of a few steps.
Background threads and other processes slow down all jobs alike, so their CPU time is measured afterwards, job by job.
"""

import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import cycle, islice, permutations
from multiprocessing.connection import Listener
from pathlib import Path

import psutil

from benchmarks.runs import environment, launched

WORKERS = 2
COMMANDS = ("torchrun", "observe", "command", "run")
TURNS = 72  # Per job.
STEPS = 8  # Per turn.
WARM_UP = 6  # Turns. Paceline samples all of its first steps.
SETTLE_SECONDS = 65
BACKGROUND_SECONDS = 12
TARGET = 0.005
Start = Callable[[Path, list[str]], list[str]]  # Wraps torchrun's command in another, given the job's folder.
WRAPPERS = {
    "DDP": "model = torch.nn.parallel.DistributedDataParallel(model)",
    "FSDP2": """
from torch.distributed.fsdp import fully_shard
mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
for part in (*model.model.layers, model):
    fully_shard(part, mesh=mesh)
""",
    "Trainer": """
def train():
    class Turns(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = next(steps, "end") == "end"
    options = dict(save_strategy="no", logging_strategy="no", disable_tqdm=True, ddp_find_unused_parameters=False)
    folder = os.path.dirname(ADDRESS)
    arguments = transformers.TrainingArguments(folder, 2, max_steps=10**6, use_cpu=True, **options)
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Turns()]).train()
""",
}
# A Llama with 12 layers and so little arithmetic that the host limits its step, as it often does on a GPU.
MODEL = """
torch.manual_seed(0)
sizes = dict(hidden_size=32, intermediate_size=64, num_hidden_layers=12, num_attention_heads=2, vocab_size=100)
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(use_cache=False, **sizes))
"""
SCRIPT = """
import os, sys, threading, time, torch, torch.distributed as dist, transformers
from multiprocessing.connection import Client
ADDRESS = {address!r}
dist.init_process_group("gloo")
{model}
tokens = torch.randint(100, (10000, 8), generator=torch.Generator().manual_seed(dist.get_rank()))
rows = [dict(input_ids=row, labels=row) for row in tokens]

def train():
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    for batch, _ in zip(torch.utils.data.DataLoader(rows, 2), steps):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()

def take_turns():
    referee = Client(ADDRESS)
    referee.send(os.getpid())
    while count := referee.recv():
        began = time.perf_counter(), time.thread_time()
        yield from range(count)
        spent = (time.perf_counter() - began[0]) / count, (time.thread_time() - began[1]) / count
        others = [each.ident for each in threading.enumerate() if each.daemon]
        referee.send((*spent, sum(time.clock_gettime(time.pthread_getcpuclockid(each)) for each in others)))

# Paceline's clock also runs during the other jobs' turns, which are no slow steps of this job.
if checks := sys.modules.get("paceline.diagnosis.probe.parameter_samples"):
    checks.REST_FACTOR *= {jobs}
    sys.modules["paceline.diagnosis.probe.step_sample"].SLOW_BUDGET = 0
{wrap}
steps = take_turns()
train()
dist.destroy_process_group()
"""


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    yield (
        "| script | command | step under torchrun | longer step | 95% interval | more CPU time in the training thread "
        "| 95% interval | background, of one CPU for each rank | target |"
    )
    yield "|---|---|---|---|---|---|---|---|---|"
    for name, wrap in WRAPPERS.items():
        jobs = compare(wrap, COMMANDS)
        plain = jobs.pop("torchrun")
        for command, job in jobs.items():
            costs = relative_cost(plain.seconds, job.seconds), relative_cost(plain.cpu_seconds, job.cpu_seconds)
            cells = " | ".join(f"{cost:+.2%} | {low:+.2%} to {high:+.2%}" for cost, low, high in costs)
            step = f"{1e3 * statistics.median(plain.seconds):.0f} ms"
            yield f"| {name} | {command} | {step} | {cells} | {job.background - plain.background:.2%} | {TARGET:.1%} |"


def relative_cost(plain: Sequence[float], measured: Sequence[float]) -> tuple[float, float, float]:
    """Return the mean share by which one job's turns are longer than another's, and its 95% interval.

    A median would leave out the sampled steps. The twentieth of the turns at each end counts as its nearest neighbour,
    because the machine sometimes pauses a process.
    """
    ratios = sorted(math.log(own / other) for other, own in zip(plain, measured, strict=True))
    cut = len(ratios) // 20
    kept = [min(max(each, ratios[cut]), ratios[-1 - cut]) for each in ratios]
    mean = statistics.mean(kept)
    half = 1.96 * statistics.stdev(kept) * len(kept) ** 0.5 / (len(kept) - 2 * cut)
    return math.expm1(mean), math.expm1(mean - half), math.expm1(mean + half)


class Job:
    """One running job, whose workers step when they are told to. Its lists have one step's mean for each turn."""

    def __init__(self, stack: ExitStack, wrap: str, kind: str, start: Start | None = None) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-bench-")))
        listener = stack.enter_context(Listener(str(folder / "referee"), backlog=WORKERS))
        script = SCRIPT.format(model=MODEL, wrap=wrap, address=listener.address, jobs=len(COMMANDS))
        if kind == "run":
            command, _ = launched(script, WORKERS, "AllReduce", {}, None, 0)
        else:
            (folder / "train.py").write_text(script)
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
            command = [*torchrun, f"--nproc-per-node={WORKERS}", str(folder / "train.py")]
        if kind == "observe":
            command = [sys.executable, "-m", "paceline.cli", "observe", f"--run-dir={folder}/run", "--", *command]
        if kind.startswith("command"):
            command = [sys.executable, "-m", "paceline.cli", "run", f"--run-dir={folder}/run", "--", *command]
        if start is not None:
            command = start(folder, command)
        self.seconds: list[float] = []
        self.cpu_seconds: list[float] = []  # Of the training threads.
        self.background = 0.0  # The share of one CPU for each rank.
        self._thread_seconds = 0.0
        self._process = stack.enter_context(subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL))
        self._workers = [listener.accept() for _ in range(WORKERS)]
        self._pids = {worker.recv() for worker in self._workers}
        for worker in self._workers:
            stack.callback(worker.send, 0)

    def turn(self, counts: bool = False) -> None:
        """Make a few steps."""
        for worker in self._workers:
            worker.send(STEPS)
        seconds, cpu_seconds, threads = zip(*(worker.recv() for worker in self._workers), strict=True)
        self._thread_seconds = sum(threads)
        if counts:
            self.seconds.append(max(seconds))
            self.cpu_seconds.append(statistics.mean(cpu_seconds))

    def measure_background(self) -> None:
        """Make steps without a pause, and set `background`."""
        self.turn()
        start, before = time.monotonic(), self._other_cpu_seconds()
        while time.monotonic() < start + BACKGROUND_SECONDS:
            self.turn()
        self.background = (self._other_cpu_seconds() - before) / (time.monotonic() - start) / WORKERS

    def _other_cpu_seconds(self) -> float:
        """Return the CPU time of the workers' background threads and of the job's other processes."""
        root = psutil.Process(self._process.pid)
        others = [each for each in (root, *root.children(True)) if each.pid not in self._pids]
        return self._thread_seconds + sum(sum(each.cpu_times()[:2]) for each in others)


def compare(wrap: str, commands: Sequence[str], starts: Mapping[str, Start] | None = None) -> dict[str, Job]:
    """Run a job for each command, and return them with their figures."""
    with ExitStack() as stack:
        jobs = {command: Job(stack, wrap, command, (starts or {}).get(command)) for command in commands}
        for pause in (SETTLE_SECONDS, 0):
            for job in [*jobs.values()] * WARM_UP:
                job.turn()
            time.sleep(pause)
        for order in islice(cycle(permutations(jobs.values())), TURNS):
            for job in order:
                job.turn(counts=True)
        for job in jobs.values():
            job.measure_background()
        return jobs
