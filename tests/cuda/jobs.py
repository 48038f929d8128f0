"""Run the scripts of this folder on some GPUs, with and without Paceline."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline.launch.local.ports import unused_port
from tests.cuda import mock
from tests.support import runs

SCRIPTS = Path(__file__).with_name("scripts")
IS_MOCK = mock.DEVICES in os.environ
MOCK_ONLY = pytest.mark.skipif(not IS_MOCK, reason="machine: has real GPUs, and this needs the mock")
REAL_ONLY = pytest.mark.skipif(IS_MOCK, reason="machine: has no real GPU")
SWEEP_ON_MOCK = [pytest.mark.sweep] if IS_MOCK else []  # For slow tests that are there for real GPUs.
RUN = [sys.executable, "-P", "-m", "paceline.cli", "run", "--run-dir=run"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
OBSERVE = [sys.executable, "-P", "-m", "paceline.cli", "observe", "--run-dir=run", "--"]


@dataclass(frozen=True)
class Job:
    """A command that has ended, and its working directory."""

    code: int
    output: str
    folder: Path

    @property
    def result(self):
        return json.loads((self.folder / "run/result.json").read_text())

    @property
    def incidents(self):
        return json.loads((self.folder / "run/events.json").read_text()).get("incidents", [])

    def weights(self, rank=0):
        assert self.code == 0, self.output
        return load_file(self.folder / f"rank-{rank}.safetensors")


def assert_same_weights(job, control, tolerance=0.0):
    for rank in range(2):
        torch.testing.assert_close(job.weights(rank), control.weights(rank), rtol=0, atol=tolerance)


def visible_gpus(count):
    """Return this many of the GPUs, or all if there are fewer. The ranks then share them."""
    return os.environ["CUDA_VISIBLE_DEVICES"].split(",")[:count]


def are_shared(count=2):
    """Return True if this many ranks must share GPUs."""
    return len(visible_gpus(count)) < count


def require_gpus(count):
    """Skip a test whose ranks cannot share GPUs, because one launcher gives each of them its own."""
    if are_shared(count):
        pytest.skip(f"machine: fewer than {count} GPUs")


def rank_command(script, ranks=2):
    """Return the command for one rank of a script. Ranks that share a GPU get the variables of separate hosts."""
    own_host = "NCCL_HOSTID=rank-$RANK NCCL_NET=Socket NCCL_SOCKET_IFNAME=lo LOCAL_RANK=0 LOCAL_WORLD_SIZE=1"
    return ["sh", "-c", f'{own_host} exec "$@"', "-", *python(script)] if are_shared(ranks) else python(script)


def free_port():
    return str(unused_port())


def python(script):
    """Return the command for a script's name and its words, such as `loop dropout kill`."""
    name, *words = script.split()
    return [sys.executable, str(SCRIPTS / f"{name}.py"), *words]


def torchrun(script, gpus=2):
    options = [f"--nproc-per-node={gpus}", "--master-addr=127.0.0.1", f"--master-port={free_port()}", "--no-python"]
    return [*TORCHRUN, *options, *rank_command(script, gpus)]


def start(folder, command, gpus=2, **variables):
    """Run a command to its end."""
    folder.mkdir(exist_ok=True)
    environment = runs.environment() | {"CUDA_VISIBLE_DEVICES": ",".join(visible_gpus(gpus))} | variables
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=folder, env=environment, **pipes) as process:
        try:
            output, _ = process.communicate(timeout=runs.LONGEST_SECONDS)
        finally:
            process.terminate()  # A launcher then ends its ranks.
    return Job(process.returncode, output, folder)


def train(folder, script, strategy="AllReduce", *options, gpus=2, **spec):
    """Run a script under `paceline run`. The mock's streams lag at random, so that a missing wait can show."""
    folder.mkdir(exist_ok=True)
    if {"kill", "terminate", "half"} & set(script.split()):
        spec.setdefault("checkpoint", {"to": str(folder / "checkpoints"), "everySteps": 4})
    if strategy == "AllReduce" and gpus > 1 and are_shared(gpus):  # The ring would choose gloo.
        spec.setdefault("allReduce", {"backend": "NCCL"})
    file = folder / "training.yaml"
    file.write_text(json.dumps(runs.manifest(python(script), strategy, **spec)))
    return start(folder, runs.command(file, folder / "run", *options), gpus, CUDA_MOCK_LAG_US="300")
