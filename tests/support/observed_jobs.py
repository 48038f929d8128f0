"""Run `paceline observe`, and write the logs of simulated ranks."""

import json
import subprocess
import sys
from pathlib import Path

from paceline.diagnosis.observe.rank_logs import LogEntry, LogName, LogWriter
from paceline.diagnosis.records.reported_samples import ReportedSamples
from paceline.diagnosis.records.reported_step import ReportedStep
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.samples import Activity, StepPart

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
# `train` prints a digest of the weights, and of the settings that measuring must leave alone.
TRAINING = """
import gc, hashlib, os, random, sys, time, torch, torch.distributed as dist

def train(steps=5, after_step=lambda step: None, loaders=0):
    torch.manual_seed(0), random.seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.BatchNorm1d(8))
    model = torch.nn.parallel.DistributedDataParallel(module) if dist.is_initialized() else module
    optimizer = torch.optim.AdamW(model.parameters())
    torch.multiprocessing.set_start_method("fork", force=True)
    data = torch.randn(4 * steps, 4) + (dist.get_rank() if dist.is_initialized() else 0)
    for step, x in enumerate(torch.utils.data.DataLoader(data, 4, shuffle=True, num_workers=loaders)):
        optimizer.zero_grad()
        model(x).sin().sum().backward()
        optimizer.step()
        after_step(step)
    state = [each.tolist() for each in module.parameters()], random.random(), torch.rand(1).item()
    state += torch.get_num_threads(), gc.get_threshold(), os.environ.get("PYTHONHASHSEED")
    os.write(1, f"{hashlib.sha256(repr(state).encode()).hexdigest()}\\n".encode())
    return module

def join(rank=0, size=1, name="store"):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{os.getcwd()}/{name}", rank=rank, world_size=size)
"""
# Without these options of Popen, the command is forked from an interpreter that has imported torch.
FORKS = """# launcher
import subprocess
class Popen(subprocess.Popen):
    def __init__(self, *arguments, close_fds=None, preexec_fn=None, **options):
        super().__init__(*arguments, **options)
subprocess.Popen = Popen
"""


def start(folder, *words, options=(), setup=FORKS, **more):
    """Start an observer in `folder`, after the Python statements in `setup`."""
    main = f"{setup}\nimport sys, paceline.cli; sys.exit(paceline.cli.main())"
    command = [sys.executable, "-c", main, "observe", "--run-dir=run", *options, "--", *words]
    return subprocess.Popen(command, cwd=folder, **PIPES, **more)


def script(folder, text):
    """Write train.py, and return the command that runs it."""
    (folder / "train.py").write_text(TRAINING + text)
    return sys.executable, "train.py"


def observe(folder, *words, **options):
    """Observe a command that must succeed, and return its standard output and error."""
    with start(folder, *words, **options) as process:
        output, errors = process.communicate()
    assert process.returncode == 0, errors
    return output, errors


def result(folder):
    return json.loads((folder / "run/result.json").read_text())


def children(process):
    return [int(pid) for pid in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()]


def record(rank, steps, slow=None):
    """Return steps of 1 s. In each, rank `slow` spends 0.4 s on line 7, while the others wait."""
    own = 0.4 * (rank == slow)
    phases = {"forward": 1.0} if slow is None else {"forward": 0.6, "other": own, "wait": 0.4 - own}
    rows = [ReportedStep(n, n, 1e9 + n, phases.get("wait", 0), 1.0, phases, 0, True, "", between=own) for n in steps]
    lines = [
        (StepPart.STEP, Activity.OPERATOR, ("train.py", 5, "main"), "", 1 - own),
        (StepPart.BETWEEN, Activity.SCRIPT, ("train.py", 7, "main"), "", own),
    ]
    samples = ReportedSamples(len(rows), len(rows), lines, [(("main",), 1.0)])
    return LogEntry(rows, WorkerFacts(f"node-{rank // 2}"), samples, software=("cpu", "gloo", "2.8"))


def write_ranks(folder, observer, ranks, size, previous=0, slow=None, ends=True):
    """Write 30 steps for each rank, and return the writers."""
    writers = [LogWriter(Path(folder), previous, LogName(rank, size, observer)) for rank in ranks]
    for rank, writer in zip(ranks, writers, strict=True):
        writer.append([record(rank, range(1, 31), slow), LogEntry(is_last=ends)])
    return writers
