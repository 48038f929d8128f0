"""What `chaos` measures, under torchft and torchrun: each starts lost workers again in its own way.

torchft as its README shows it: a replica group for each worker, a lighthouse, gloo; a shell starts again whoever ends.
Its times to wait are shortened, in its favour: by default it waits 5 s for who is silent, and 60 s for who might come.
torchrun begins all again from a checkpoint of the last 10 s.

On 2 CPUs their figures are no fair ranking: torchrun cannot restart 16 processes between two faults, and torchft's result
varies widely, perhaps because of this setup.

To be installed beside: `pip install torchft==0.2.0 opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1`.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.runs import environment

PREPARED = """
import json, os, time, torch
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Linear(64, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
x = torch.randn(40_000, 64)
data = TensorDataset(x, x @ torch.randn(64, 1))

def tell(counted, loss):
    with open(f"told-{os.getpid()}", "w") as file:
        json.dump({"counted": counted, "loss": loss}, file)
    os.replace(file.name, "told")
"""
TORCHFT = """
from datetime import timedelta
from torch.distributed import TCPStore
from torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer, ProcessGroupGloo
replica, replicas, least = (int(os.environ[name]) for name in ("REPLICA_GROUP_ID", "REPLICAS", "LEAST"))

def state():
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

def load(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])

store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=5)), load_state_dict=load, state_dict=state, min_replica_size=least,
    rank=0, world_size=1, store_addr="localhost", store_port=store.port, replica_id=f"replica_{replica}",
    hostname="localhost", timeout=timedelta(seconds=10),
)
wrapped, managed = DistributedDataParallel(manager, model), Optimizer(manager, optimizer)
sampler = DistributedSampler(data, replica_rank=replica, num_replica_groups=replicas, group_rank=0, num_replicas=1)
for epoch in range(1000):
    for x, y in DataLoader(data, batch_size=16, sampler=sampler):
        time.sleep(0.25)
        managed.zero_grad()
        loss = (wrapped(x) - y).square().mean()
        loss.backward()
        managed.step()
        tell(manager.batches_committed(), loss.item())
"""
TORCHRUN = """
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler
dist.init_process_group("gloo")
step, saved = 0, time.monotonic()
if os.path.exists("checkpoint"):
    state = torch.load("checkpoint")
    step = state["step"]
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
wrapped = DistributedDataParallel(model)
for epoch in range(1000):
    for x, y in DataLoader(data, batch_size=16, sampler=DistributedSampler(data)):
        time.sleep(0.25)
        optimizer.zero_grad()
        loss = (wrapped(x) - y).square().mean()
        loss.backward()
        optimizer.step()
        step += 1
        if dist.get_rank() == 0:
            tell(step * dist.get_world_size(), loss.item())
            if time.monotonic() - saved > 10:
                saved = time.monotonic()
                torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, "saving")
                os.replace("saving", "checkpoint")
"""
SCRIPTS = {"torchft": TORCHFT, "torchrun": TORCHRUN}
WORKER = {"torchft": b"REPLICA_GROUP_ID=", "torchrun": b"LOCAL_RANK="}  # in the environment of workers alone


class PeerRun:
    """A training under torchft or torchrun, in a folder that goes with it."""

    def __init__(self, peer: str, workers: int, least: int) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="paceline-bench-", ignore_cleanup_errors=True)
        self._marker = WORKER[peer]
        folder, quiet = Path(self._folder.name), subprocess.DEVNULL
        (folder / "train.py").write_text(PREPARED + SCRIPTS[peer])
        command, more = _torchft(workers, least) if peer == "torchft" else _torchrun(workers)
        told = environment() | more | {"BENCHMARK": self._folder.name}
        self._process = subprocess.Popen(command, env=told, cwd=folder, stdout=quiet, stderr=quiet)

    def workers(self) -> list[int]:
        """Their process ids."""
        return [
            pid for pid, known in self._processes().items() if any(entry.startswith(self._marker) for entry in known)
        ]

    def told(self) -> dict[str, Any]:
        """Gradients that counted until now, and the last loss; {} before the first step."""
        try:
            found: dict[str, Any] = json.loads((Path(self._folder.name) / "told").read_text())
        except FileNotFoundError:
            return {}
        return found

    def end(self) -> dict[str, Any]:
        """End all its processes; {}, for nothing else is known of its end."""
        while left := self._processes():
            for pid in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self._process.poll()
        self._process.wait()
        self._folder.cleanup()
        return {}

    def _processes(self) -> dict[int, set[bytes]]:
        """All of this training's, also in sessions of their own, and their environments."""
        each = {
            int(entry.name): environment_of(int(entry.name))
            for entry in Path("/proc").iterdir()
            if entry.name.isdecimal()
        }
        return {pid: known for pid, known in each.items() if f"BENCHMARK={self._folder.name}".encode() in known}


def _torchft(workers: int, least: int) -> tuple[list[str], dict[str, str]]:
    with socket.create_server(("localhost", 0)) as free:
        port = free.getsockname()[1]
    waits = "--heartbeat_timeout_ms 1000 --join_timeout_ms 1000"
    lighthouse = (
        f"{Path(sys.executable).with_name('torchft_lighthouse')} --bind [::]:{port} --min_replicas {least} {waits}"
    )
    each = f"(export REPLICA_GROUP_ID=$i; until {sys.executable} train.py; do :; done) &"
    told = {"REPLICAS": str(workers), "LEAST": str(least), "TORCHFT_LIGHTHOUSE": f"http://localhost:{port}"}
    return ["bash", "-c", f"{lighthouse} & for i in $(seq 0 {workers - 1}); do {each} done; wait"], told


def _torchrun(workers: int) -> tuple[list[str], dict[str, str]]:
    run = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--max-restarts", "100000"]
    return [*run, "--nproc-per-node", str(workers), "train.py"], {}


def environment_of(pid: int) -> set[bytes]:
    """The variables that a process was started with; none of one that has ended."""
    try:
        return set(Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"))
    except OSError:
        return set()
