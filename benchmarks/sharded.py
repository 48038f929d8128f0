"""GPT-2 with FSDP2 and AdamW on 2 workers: Paceline with its checkpoints, beside torchrun with dcp.async_save.

A step has 2 sequences of 128 tokens per worker. The two trainings take turns of 4 steps, and save after the third.
`step` is the mean of the first three, without the pause, and `step while saving` the fourth. The pause is what a save
adds to the time from the start of an update to the next batch. Each turn waits for its checkpoint.
"""

import json
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TextIO

from benchmarks.runs import environment, launched

REPEATS = 3
WORKERS = 2
SCRIPT = """
import json, os, resource, socket, time, torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard
from transformers import GPT2Config, GPT2LMHeadModel

folder, is_paceline = {folder!r}, "PACELINE_ROLE" in os.environ
dist.init_process_group("gloo")
mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
with torch.device("meta"):
    model = GPT2LMHeadModel(GPT2Config())
for module in (*model.transformer.h, model):
    fully_shard(module, mesh=mesh)
model.to_empty(device="cpu")
for parameter in model.parameters():
    parameter.detach().to_local().normal_(std=0.02)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
torch.manual_seed(0)
data = torch.randint(50257, (1000, 128))
if is_paceline:
    import paceline
    model, optimizer = paceline.distribute(model, optimizer)
    batches = iter(paceline.shard(torch.utils.data.DataLoader(data, 2)))
else:
    batches = iter(torch.utils.data.DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data)))
    saving_group = dist.new_group()  # The background thread's collectives must not mix with the model's.
batch, step, saving = next(batches), 0, None

def train():
    global batch, step, saving
    began = time.perf_counter()
    optimizer.zero_grad()
    model(input_ids=batch, labels=batch).loss.backward()
    computed = time.perf_counter()
    optimizer.step()
    step += 1
    if step % 4 == 0 and not is_paceline:
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer)))
        saving = dcp.async_save(state, checkpoint_id=folder + "/dcp", process_group=saving_group)
    batch = next(batches)
    return computed - began, time.perf_counter() - computed

train()
driver = socket.socket(socket.AF_UNIX)
driver.connect(folder + "/socket")
while driver.recv(1):
    (a, x), (b, y), (c, z), last = (train() for _ in range(4))
    while is_paceline and not os.path.exists(f"{{folder}}/bench/step-{{step - 1:09d}}/checkpoint.json"):
        time.sleep(0.1)
    saving = saving and saving.result() and None
    update = (x + y) / 2
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    driver.sendall(json.dumps([(a + b + c) / 3 + update, z - update, sum(last), peak]).encode() + b"\\n")
dist.destroy_process_group()
"""
FIGURES = ("step (s)", "pause for a save (s)", "step while saving (s)", "peak memory of a worker (GiB)")


def rows() -> Iterator[str]:
    """Yield the table, one line at a time."""
    with ExitStack() as stack:
        systems = [_start(stack, is_paceline) for is_paceline in (False, True)]
        turns = [[_turn(workers) for workers in systems] for _ in range(REPEATS)]
    yield "| | torchrun | Paceline | ratio | lowest ratio | highest ratio |"
    yield "|---|---|---|---|---|---|"
    for index, name in enumerate(FIGURES):
        counted = turns[-1:] if name == FIGURES[-1] else turns  # The last peak covers the whole run.
        theirs, ours = (statistics.median(turn[system][index] for turn in counted) for system in (0, 1))
        ratios = [turn[1][index] / turn[0][index] for turn in counted]
        spread = f"{statistics.median(ratios):.2f} | {min(ratios):.2f} | {max(ratios):.2f}"
        yield f"| {name} | {theirs:.2f} | {ours:.2f} | {spread} |"


def _start(stack: ExitStack, is_paceline: bool) -> list[TextIO]:
    """Start a training, and return a connection to each worker. Closing them ends it."""
    folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-bench-"))
    script = SCRIPT.format(folder=folder)
    if is_paceline:
        command, _ = launched(script, WORKERS, "AllReduce", {}, {"everySteps": 4, "keep": 1, "to": folder}, backoff=0)
    else:
        Path(folder, "train.py").write_text(script)
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [sys.executable, *torchrun, f"--nproc-per-node={WORKERS}", f"{folder}/train.py"]
    listener = stack.enter_context(socket.create_server(f"{folder}/socket", family=socket.AF_UNIX))
    listener.settimeout(600)
    stack.enter_context(subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL))
    connections = [stack.enter_context(listener.accept()[0]) for _ in range(WORKERS)]
    return [stack.enter_context(connection.makefile("rw")) for connection in connections]


def _turn(workers: list[TextIO]) -> list[float]:
    """Let a training make one turn, and return the highest of the workers' values for each figure."""
    for worker in workers:
        worker.write("x")
        worker.flush()
    return [max(values) for values in zip(*(json.loads(worker.readline()) for worker in workers), strict=True)]
