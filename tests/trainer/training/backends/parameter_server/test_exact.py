"""Synchronous training exactly equals one process that sums the same gradients in worker order."""

import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.runs import Run, environment
from tests.support.script_edits import edited

WORKERS, STEPS = 3, 15

MODEL = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(37, 24)
        self.fixed = nn.Linear(24, 24)
        self.fixed.requires_grad_(False)
        self.hidden = nn.Linear(24, 1111)  # cut over buckets and shards, with tails
        self.back = nn.Linear(1111, 24)
        self.sometimes = nn.Linear(24, 24)
        self.output = nn.Linear(24, 37, bias=False)
        self.output.weight = self.embedding.weight  # tied

    def forward(self, x, step):
        h = torch.tanh(self.fixed(self.embedding(x)))
        h = self.back(torch.relu(self.hidden(h)))
        if step % 3 == 0:
            h = h + self.sometimes(h)  # no gradient in two steps of three
        return self.output(h)

def make(kind):
    torch.set_num_threads(1)
    torch.manual_seed(3)
    model = Net()
    trained = [p for p in model.parameters() if p.requires_grad]
    if kind == "sgd":
        return model, torch.optim.SGD(trained, lr=0.02, momentum=0.9, nesterov=True), None
    flat, wide = [p for p in trained if p.dim() < 2], [p for p in trained if p.dim() > 1]
    optimizer = torch.optim.AdamW([{"params": wide, "weight_decay": 0.1}, {"params": flat, "lr": 3e-3}], lr=1e-2)
    return model, optimizer, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)

def loss(model, rank, step):
    generator = torch.Generator().manual_seed(1000 * rank + step)
    x = torch.randint(0, 37, (16,), generator=generator)
    return nn.functional.cross_entropy(model(x, step), (x + 1) % 37)
"""

TRAIN = (
    MODEL
    + """
import sys, paceline
model, optimizer, schedule = make("KIND")
model, optimizer = paceline.distribute(model, optimizer)
for step in range(STEPS):
    optimizer.zero_grad()
    loss(model, paceline.rank(), step).backward()
    if CLIP:
        for parameter in model.parameters():
            if parameter.grad is not None: parameter.grad.clamp_(-0.05, 0.05)
    optimizer.step()
    if schedule: schedule.step()
"""
)


def script(kind: str, clip: bool = False) -> str:
    return edited(TRAIN, {"KIND": kind, "STEPS": str(STEPS), "CLIP": str(clip)})


def one_process(kind: str, clip: bool) -> dict[str, torch.Tensor]:
    module = {}
    exec(MODEL, module)
    model, optimizer, schedule = module["make"](kind)
    for step in range(STEPS):
        sums: dict[torch.nn.Parameter, torch.Tensor] = {}
        for rank in range(WORKERS):
            optimizer.zero_grad()
            module["loss"](model, rank, step).backward()
            if clip:
                for parameter in model.parameters():
                    if parameter.grad is not None:
                        parameter.grad.clamp_(-0.05, 0.05)
            for parameter in model.parameters():
                if parameter.grad is not None:
                    known = sums.get(parameter)
                    sums[parameter] = parameter.grad.clone() if known is None else known.add_(parameter.grad)
        for parameter in model.parameters():
            parameter.grad = sums[parameter].div_(WORKERS) if parameter in sums else None
        optimizer.step()
        if schedule:
            schedule.step()
    return dict(model.state_dict())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "clip", "overlap"),
    [("sgd", False, True), ("adamw", False, True), ("sgd", True, True), ("sgd", False, False)],
)
@pytest.mark.sweep_except("adamw-False-True", "sgd-True-True")
def test_parameter_server_equals_one_process(run: Run, tmp_path: Path, kind: str, clip: bool, overlap: bool) -> None:
    gradients = {"bucketMib": 0.03, "connections": 2, "overlap": overlap, "timeoutSeconds": 30}
    outcome = run(script(kind, clip), workers=WORKERS, servers=2, gradients=gradients)
    assert outcome.code == 0, outcome.output
    found = load_file(outcome.folder / "weights.safetensors")
    expected = one_process(kind, clip)
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert torch.equal(found[name], tensor), f"{name}: {(found[name] - tensor).abs().max()}"


PLAIN_DDP = MODEL + edited(
    (
        """
import os, sys, torch.distributed as dist
from safetensors.torch import save_file
rank, world, folder = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
store = dist.FileStore(folder + "/store", world)
dist.init_process_group("gloo", store=store, rank=rank, world_size=world)
model, optimizer, schedule = make("KIND")
ddp = nn.parallel.DistributedDataParallel(model, find_unused_parameters=False, bucket_cap_mb=0.03)
for step in range(STEPS):
    optimizer.zero_grad()
    loss(ddp, rank, 3 * step).backward()
    optimizer.step()
    if schedule: schedule.step()
if rank == 0:
    save_file({k: v.clone() for k, v in model.state_dict().items()}, folder + "/plain.safetensors")
dist.destroy_process_group()
os._exit(0)  # while Python ends a thread of the group may abort the process (3 of 90 runs, PyTorch 2.15)
"""
    ),
    {"STEPS": str(STEPS)},
)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "kind"), [(2, "adamw"), (3, "sgd")])
@pytest.mark.sweep_except("2-adamw")
def test_all_reduce_equals_plain_ddp(run: Run, tmp_path: Path, workers: int, kind: str) -> None:
    ours = edited(script(kind), {"paceline.rank(), step)": "paceline.rank(), 3 * step)"})
    outcome = run(ours, strategy="AllReduce", workers=workers, gradients={"bucketMib": 0.03})
    assert outcome.code == 0, outcome.output
    (tmp_path / "plain.py").write_text(textwrap.dedent(edited(PLAIN_DDP, {"KIND": kind})))
    plain = [
        subprocess.Popen(
            [sys.executable, "plain.py", str(rank), str(workers), str(tmp_path)],
            cwd=tmp_path,
            env=environment() | {"GLOO_SOCKET_IFNAME": "lo"},
        )
        for rank in range(workers)
    ]
    try:
        assert [p.wait(timeout=90) for p in plain] == [0] * workers
    finally:
        for process in plain:
            process.kill()
            process.wait()
    found, expected = load_file(outcome.folder / "weights.safetensors"), load_file(tmp_path / "plain.safetensors")
    # gloo's summation order depends on the position in the buffer, which matters only with more than two workers.
    largest = max(tensor.abs().max() for tensor in expected.values())
    for name, tensor in expected.items():
        difference = (found[name] - tensor).abs().max()
        assert difference <= (0.0 if workers == 2 else 1e-6 * largest), f"{name}: {difference}"
