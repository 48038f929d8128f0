"""A ring on the simulated accelerator: the budgets of a step, gradients as views, and recovery."""

import json
import re
import subprocess

import pytest

from tests.support.runs import command, environment, manifest, write
from tests.support.script_edits import edited

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]

BUDGET = """
import gc, json, torch, paceline
from torch import nn
torch.manual_seed(0)
layers = [nn.Linear(64, 64) for _ in range(LAYERS)]
model = nn.Sequential(*layers, nn.BatchNorm1d(64)).to("sim", torch.bfloat16)
model.register_buffer("mask", torch.ones(20000, device="sim"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
SETUP
x = torch.ones(2, 64, device="sim", dtype=torch.bfloat16)
for step in range(6):
    if step == 3:
        spinning = [sync.place for sync in torch.sim.syncs if sync.spins and not sync.in_training_thread]
        gc.collect()
        torch.sim.reset_peak_memory_stats()
        torch.sim.syncs.clear()
    optimizer.zero_grad()
    loss = model(x).sum()
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
syncs = [sync.place for sync in torch.sim.syncs if sync.in_training_thread]
spinning += [sync.place for sync in torch.sim.syncs if sync.spins and not sync.in_training_thread]
assert not spinning, spinning  # Such a thread would also hang behind a later collective.
if paceline.rank() == 0:
    print("FOUND", json.dumps({"syncs": syncs, "peak": torch.sim.max_memory_allocated()}))
"""
DISTRIBUTE = "model, optimizer = paceline.distribute(model, optimizer)"
DDP = """
torch.distributed.init_process_group("simccl")
model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, bucket_cap_mb=0.01, broadcast_buffers=False)
"""


def found(outcome):
    assert outcome.code == 0, outcome.output
    return json.loads(re.search(r"FOUND (.*)", outcome.output)[1])


@pytest.mark.parametrize("layers", [24, pytest.param(96, marks=pytest.mark.sweep)])
def test_step_has_one_sync_and_ddp_memory(run, layers):
    script = edited(BUDGET, {"LAYERS": str(layers)})
    gradients = {"bucketMib": 0.01, "maxNorm": 1.0, "timeoutSeconds": 60}
    ours = found(run(edited(script, {"SETUP": DISTRIBUTE}), strategy="AllReduce", gradients=gradients))
    ddp = found(run(edited(script, {"SETUP": DDP}), strategy="AllReduce"))
    assert len(ours["syncs"]) <= 3, ours["syncs"]
    assert ddp["syncs"] == [], "observing DDP adds no sync"
    assert ours["peak"] <= 1.05 * ddp["peak"]


VIEWS = """
import torch, paceline
from torch import nn
rank = paceline.rank()
sizes = {"both": 3, "one": 2, "none": 2, "late": 2, "own": 2}
model = nn.ParameterDict({name: nn.Parameter(torch.zeros(size)) for name, size in sizes.items()}).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.0))
model["late"].requires_grad_(False)
own_buffer = torch.zeros(4, device="sim")
kept = []
for step in range(1, 5):
    optimizer.zero_grad()
    model["own"].grad = own_buffer.zero_()[1:3]
    model["late"].requires_grad_(step > 2)
    used = ["both", "own", "late", *(["one"] if rank else [])]
    sum(model[name].sum() * step * (1 + 2 * rank) for name in used).backward()
    optimizer.step()
    assert model["one"].grad.tolist() == [1.5 * step] * 2
    assert model["none"].grad is None
    assert model["late"].grad.tolist() == [2 * step] * 2 if step > 2 else model["late"].grad is None
    assert own_buffer.tolist() == [0, 2 * step, 2 * step, 0]
    kept.append(model["both"].grad)
assert [gradient.tolist() for gradient in kept] == [[2 * step] * 3 for step in range(1, 5)]
"""


def test_missing_kept_and_view_gradients_are_averaged(run):
    outcome = run(VIEWS, strategy="AllReduce")
    assert outcome.code == 0, outcome.output


INT8 = """
import json, torch, paceline
torch.sim.skip_waits()
torch.sim.collective_seconds = 60
model = torch.nn.ParameterList(torch.zeros(5000) for _ in range(2)).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
peak = torch.sim.max_memory_allocated() / 10000
gradient = torch.linspace(-1, 1, 5000).to("sim")
begin, end = (torch.sim.Event(enable_timing=True) for _ in range(2))
for step in range(4):
    optimizer.zero_grad()
    first = model[0] * gradient
    first.register_hook(lambda _: torch.sim.work(400))
    loss = (first + model[1] * gradient).sum() * (1 + 2 * paceline.rank())
    begin.record()
    loss.backward()
    end.record()
    optimizer.step()
error = max((weights + 8 * gradient).abs().max().item() for weights in model)
print("FOUND", json.dumps([error, peak, begin.elapsed_time(end) / 1e3]))
"""


def test_int8_ring_overlaps_both_exchanges_and_holds_its_buffers_once(run):
    error, peak, seconds = found(run(INT8, strategy="AllReduce", gradients={"encoding": "Int8", "bucketMib": 0.02}))
    assert 0 < error < 0.03
    assert peak == pytest.approx(4 + 8, abs=0.5), "bytes per parameter: its own, the buffer and the residual"
    assert seconds == pytest.approx(400 + 3 * 60, abs=25), "only the last bucket's collectives follow the backward pass"


RESUMABLE = """
import os, signal, torch, paceline
from torch import nn
torch.manual_seed(paceline.rank())
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1)).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.AdamW(model.parameters()))
data = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=4))
for epoch in paceline.epochs(loader, 2):
    for x in loader:
        optimizer.zero_grad()
        model(x.to("sim")).square().mean().backward()
        optimizer.step()
        if paceline.rank() == 1 and paceline.last_step().version == DIES and not os.path.exists("died"):
            open("died", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
"""


LEAVES_EARLY = """
import torch, paceline
model = torch.nn.Linear(4, 1).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.01))
for _ in range(2 if paceline.rank() == 1 else 5):
    model(torch.ones(4, device="sim")).sum().backward()
    optimizer.step()
"""


def test_worker_that_leaves_early_is_named_although_the_ring_stays_silent(run):
    outcome = run(LEAVES_EARLY, strategy="AllReduce", gradients={"timeoutSeconds": 20})
    assert outcome.code == 1
    expected = r"worker-1 ended.*, while worker-0 waits.*; every worker must make the same number"
    assert re.search(expected, outcome.result["error"]["message"]), outcome.output


@pytest.mark.parametrize("on_loss", ["Wait", "Continue"])
def test_min_replicas_without_gloo_warns_and_restarts(tmp_path, on_loss):
    training = manifest(
        ["python", "train.py"], "AllReduce", checkpoint={"to": str(tmp_path / "saved"), "everySteps": 3}
    )
    training["spec"]["workers"] |= {"minReplicas": 1, "onLoss": on_loss}
    file = write(tmp_path, edited(RESUMABLE, {"DIES": "9"}), training)
    done = subprocess.run(
        command(file, tmp_path / "run"), cwd=tmp_path, env=environment(), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "workers.minReplicas has no effect" in done.stdout + done.stderr
    result = json.loads((tmp_path / "run/result.json").read_text())
    assert [restart["alone"] for restart in result["restarts"]] == [False]
    assert [worker["step"] for worker in result["workers"]] == [result["version"]] * 2


TRAINER = """
import json, torch, torch_sim.accelerate, transformers, paceline
from paceline.integrations.transformers import Trainer
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum(dim=1).mean()}
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, max_steps=2, save_on_each_node=True, save_strategy="no", optim="sgd",
    learning_rate=1.0, lr_scheduler_type="constant", max_grad_norm=0.0, dataloader_pin_memory=False,
)
model = Net(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
trainer = Trainer(model, arguments, train_dataset=[{"x": torch.tensor([x])} for x in (1.0, 2.0, 4.0, 8.0)])
trainer.train()
is_main = [
    trainer.accelerator.is_local_main_process, trainer.state.is_local_process_zero, arguments.should_save,
    arguments.should_log,
]
seen = paceline.all_gather([str(model.weight.device), model.weight.item(), arguments.local_process_index, is_main])
print("FOUND", json.dumps(seen))
"""


def test_trainer_has_one_local_main_process_and_shuts_its_group_down(run):
    outcome = run(TRAINER, strategy="AllReduce")
    assert found(outcome) == [["sim:0", -7.5, 0, [True] * 4], ["sim:0", -7.5, 0, [False] * 4]]
    assert "not shut down" not in outcome.output


def test_nccl_refusal_of_a_shared_gpu_is_explained(run, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setenv("NCCL_HOSTID", "one")
    outcome = run("import torch; torch.distributed.init_process_group('simccl')", strategy="AllReduce")
    assert outcome.code == 1
    assert "two ranks use the same GPU" in outcome.result["explanation"]["message"]


FSDP_EXAMPLE = """
import sys, torch
from paceline.examples import fsdp
sys.argv[1:] = ["--steps", "25"]
fsdp.main()
print("uses the device:", torch.sim.max_memory_allocated() > 0)
"""


@pytest.mark.parametrize("visible", ["0", "0,1"])
def test_fsdp_example_uses_gpus_even_if_they_are_shared(run, monkeypatch, visible):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    outcome = run(FSDP_EXAMPLE, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    assert "uses the device: True" in outcome.output
    first, last = map(float, re.findall(r"step \d+: loss ([\d.]+)", outcome.output))
    assert last < first / 2
