"""Seconds from the command to the end of the digits example's first step, with 2 servers and 4 workers."""

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import yaml

from benchmarks.runs import environment

REPEATS = 3
ROOT = Path(__file__).parents[1]
SCRIPT = """
import os, time
import torch
from sklearn.datasets import load_digits
import paceline
from paceline.examples import digits

def under_torchrun(model, optimizer, **_):
    torch.distributed.init_process_group("gloo")
    return torch.nn.parallel.DistributedDataParallel(model), optimizer

if "PACELINE_ROLE" not in os.environ:
    paceline.distribute = under_torchrun
paceline.report = lambda **_: open("steps", "a").write(f"{time.time()}\\n")
digits.main()
"""


def rows() -> Iterator[str]:
    """Yield the table."""
    with tempfile.TemporaryDirectory(prefix="paceline-bench-") as name:
        folder = Path(name)
        _prepare(folder)
        run = ["-m", "paceline.cli", "run", "digits.yaml"]
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=4"]
        cases = {"Paceline": run, "torchrun with DDP, without servers": [*torchrun, "train.py", "--epochs=1"]}
        turns = [[_first_step(folder, arguments) for arguments in cases.values()] for _ in range(REPEATS)]
    medians = [statistics.median(seconds) for seconds in zip(*turns, strict=True)]
    yield "| launcher | first step, s | Paceline's share of it |"
    yield "|---|---|---|"
    for label, seconds in zip(cases, medians, strict=True):
        yield f"| {label} | {seconds:.1f} | {medians[0] / seconds:.2f} |"


def _prepare(folder: Path) -> None:
    """Write the script and its manifest, and compile Paceline as pip would."""
    (folder / "train.py").write_text(SCRIPT)
    training = yaml.safe_load((ROOT / "manifests/examples/digits.yaml").read_text())
    training["spec"]["workers"]["template"]["spec"]["containers"][0]["command"] = ["python", "train.py", "--epochs=1"]
    (folder / "digits.yaml").write_text(yaml.safe_dump(training))
    subprocess.run([sys.executable, "-m", "compileall", "-q", ROOT / "trainer"], check=True)


def _first_step(folder: Path, arguments: list[str]) -> float:
    steps = folder / "steps"
    steps.unlink(missing_ok=True)
    began = time.time()
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=folder, env=environment(), check=True, stdout=subprocess.PIPE, timeout=600)
    return min(map(float, steps.read_text().split())) - began
