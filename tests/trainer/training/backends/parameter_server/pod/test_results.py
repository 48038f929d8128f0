"""With `reduceInPod`, a script has the result that it has without, and a pod moves each byte once."""

import csv
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from paceline_core.strategies import STRATEGIES
from tests.support.runs import Outcome, Run, environment
from tests.support.script_edits import edited
from tests.support.trainer.pods import final_weights, pods

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
STEPS = 8
SMALL_BUCKETS = {"bucketMib": 0.01, "connections": 2, "timeoutSeconds": 30}

MODEL = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(8, 24)
        self.fixed = nn.Linear(24, 24).requires_grad_(False)
        self.hidden = nn.Linear(24, 555)  # It is cut into several buckets.
        self.back = nn.Linear(555, 24)
        self.on_one_worker = nn.Linear(24, 24)
        self.unused = nn.Linear(24, 24)
        self.output = nn.Linear(24, 1).double()

    def forward(self, x, rank):
        h = self.back(torch.tanh(self.hidden(self.fixed(self.first(x)))))
        return self.output((h + self.on_one_worker(h) if rank == 3 else h).double())

def make():
    torch.manual_seed(3)
    model = Net()
    trained = [p for p in model.parameters() if p.requires_grad]
    return model, torch.optim.SGD(trained, lr=0.02, momentum=0.9, weight_decay=0.01)

def loss(model, rank, step, part):
    x = torch.randn(2 + rank, 8, generator=torch.Generator().manual_seed(1000 * rank + 10 * step + part))
    return (model(x, rank) - x[:, :1]).square().mean()
"""
ACCUMULATES = f"""{MODEL}
import threading, paceline
from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind
from safetensors.torch import save_file

pushed = threading.Event()
def send(channel, header, *arguments, original=Channel.send, **keywords):
    original(channel, header, *arguments, **keywords)
    if header.kind is FrameKind.PUSH:
        pushed.set()
Channel.send = send

def check_overlap(_):
    if step == 2 and part == 1 and rank % 2 == 0:
        assert pushed.wait(25), "the pod's first bucket has not left by the end of backward"

model, optimizer = paceline.distribute(*make())
model.first.weight.register_hook(check_overlap)
rank = paceline.rank()
for step in range({STEPS}):
    optimizer.zero_grad()
    pushed.clear()
    with paceline.no_sync():
        part = 0
        loss(model, rank, step, part).backward()
    part = 1
    loss(model, rank, step, part).backward()
    if step >= 4 and rank == 1:  # Its buckets are already in the sums, and nobody else's have changed.
        torch._foreach_mul_([each.grad for each in model.parameters() if each.grad is not None], 0.1)
    optimizer.step()
save_file(model.state_dict(), f"rank-{{rank}}.safetensors")
"""


def test_accumulating_loop_equals_one_process(run: Run, tmp_path: Path) -> None:
    outcome = run(ACCUMULATES, **pods(parameterServer={"replicas": 2}, gradients=SMALL_BUCKETS))
    module = {}
    exec(MODEL, module)
    model, optimizer = module["make"]()
    for step in range(STEPS):
        means: dict[torch.Tensor, torch.Tensor] = {}
        for rank in range(4):
            optimizer.zero_grad()
            for part in range(2):
                module["loss"](model, rank, step, part).backward()
            if step >= 4 and rank == 1:
                torch._foreach_mul_([each.grad for each in model.parameters() if each.grad is not None], 0.1)
            means |= {p: means.get(p, 0) + p.grad / 4 for p in model.parameters() if p.grad is not None}
        for parameter in model.parameters():
            parameter.grad = means.get(parameter)
        optimizer.step()
    trained = final_weights(outcome)
    torch.testing.assert_close(trained, dict(model.state_dict()), rtol=0, atol=1e-6)
    for rank in range(4):
        torch.testing.assert_close(load_file(tmp_path / f"rank-{rank}.safetensors"), trained, rtol=0, atol=0)
    assert [worker["applied"] for worker in outcome.result["workers"]] == [STEPS] * 4


TRAINER = """
import os, sys, torch, transformers
from safetensors.torch import save_file
if "alone" in sys.argv:
    from transformers import Trainer
else:
    from paceline.integrations.transformers import Trainer
torch.manual_seed(0)
class Net(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": (super().forward(x) - 1).pow(2).mean()}
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=8 if "alone" in sys.argv else 2, gradient_accumulation_steps=2, max_steps=10,
    learning_rate=0.05, max_grad_norm=0.5, use_cpu=True,
)
model = Net(4, 1)
Trainer(model, arguments, train_dataset=[{"x": x} for x in torch.randn(64, 4)]).train()
if "alone" in sys.argv:
    save_file(model.state_dict(), "alone.safetensors")
"""


def test_trainer_equals_one_process(run: Run, tmp_path: Path) -> None:
    trained = final_weights(run(TRAINER, **pods()))
    subprocess.run([sys.executable, "train.py", "alone"], cwd=tmp_path, env=environment(), check=True)
    torch.testing.assert_close(trained, load_file(tmp_path / "alone.safetensors"), rtol=0, atol=1e-6)


LOOP = """
import os, torch, paceline
from paceline.integrations.environment import training
from safetensors.torch import save_file
from torch import nn
torch.manual_seed(0)
data = torch.randn(100, 8)  # The last batch is smaller.
model = nn.Sequential(nn.Linear(8, 300), nn.BatchNorm1d(300), nn.Tanh(), nn.Linear(300, 300), nn.Linear(300, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)
model, optimizer = paceline.distribute(model, optimizer)
joining = sum(training().trainer.exchanges[0].traffic)
rank = paceline.rank()
for step, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(data, 7)), 8):
    optimizer.zero_grad()
    loss = (model(x) - x[:, :1]).square().mean()
    loss.backward()
    optimizer.step()
save_file({name: each.contiguous() for name, each in model.state_dict().items()}, f"rank-{rank}.safetensors")
with open(f"{os.environ['PACELINE_OUTPUT']}/bytes-{rank}", "w") as file:
    print(sum(training().trainer.exchanges[0].traffic) - joining, file=file)
"""
STEP = "    loss.backward()\n    optimizer.step()\n"
LOOP_STARTS = "rank = paceline.rank()\n"
VARIANTS = {
    "grad scaler": {
        LOOP_STARTS: LOOP_STARTS + "scaler = torch.amp.GradScaler('cpu', init_scale=8.0)\n",
        STEP: "    scaler.scale(loss * (torch.inf if (step, rank) == (2, 3) else 1)).backward()\n"
        "    scaler.step(optimizer)\n    scaler.update()\n    assert scaler.get_scale() == (8 if step < 2 else 4)\n",
    },
    "accumulation without no_sync": {
        STEP: "    loss.backward()\n    model(x).mean().backward()\n    optimizer.step()\n"
    },
    "clipping": {
        STEP: "    loss.backward()\n    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)\n    optimizer.step()\n"
    },
    "transposed weights": {"optimizer = torch": "model[3].weight.data = model[3].weight.data.t()\noptimizer = torch"},
    "clamped weights": {STEP: STEP + "    model[0].weight.data.clamp_(-0.2, 0.2)\n"},
    "two optimizers": {
        "model.parameters(), lr": "model[:2].parameters(), lr",
        LOOP_STARTS: LOOP_STARTS
        + "_, other = paceline.distribute(model, torch.optim.SGD(model[2:].parameters(), 0.01))\n",
        STEP: STEP + "    other.step()\n    other.zero_grad()\n",
    },
    "optimizer state on one worker": {
        STEP: STEP + "    if rank == 3:\n        assert optimizer.state_dict()['state'][0]['momentum_buffer'].any()\n"
    },
}


@pytest.mark.parametrize("variant", VARIANTS)
def test_script_has_the_result_that_it_has_without_the_option(run: Run, tmp_path: Path, variant: str) -> None:
    script = edited(LOOP, VARIANTS[variant])
    models = []
    for reduces in (False, True):
        outcome = run(script, **pods(reduces=reduces))
        assert outcome.code == 0, outcome.output
        models.append([load_file(tmp_path / f"rank-{rank}.safetensors") for rank in range(4)])
    torch.testing.assert_close(models[1], models[0], rtol=0, atol=1e-6)


@pytest.mark.parametrize("variant", ["BFloat16", "Int8", "half precision"])
def test_rounded_training_stays_close_to_the_exact_one(run: Run, variant: str) -> None:
    is_half = variant == "half precision"
    script = edited(LOOP, {"optimizer = torch": "model.bfloat16(); data = data.bfloat16()\noptimizer = torch"})
    exact = run(script if is_half else LOOP, **pods(reduces=False))
    rounded = run(script if is_half else LOOP, **pods(gradients={} if is_half else {"encoding": variant}))
    torch.testing.assert_close(final_weights(rounded), final_weights(exact), rtol=0.02, atol=0.01)
    assert moved_bytes(rounded) < moved_bytes(exact) * (0.51 if is_half else 0.3)


BREAKS_ONCE = """
from paceline.training.backends.parameter_server.client.shard_connection import ShardConnection
from paceline_core.errors import PeerLost
import time
is_armed = True
def receive(connection, channel, bucket, original=ShardConnection._receive):
    global is_armed
    if is_armed and step == 5 and bucket.index == connection.buckets[-1]:
        is_armed = False
        time.sleep(0.5)  # The earlier buckets are passed on meanwhile.
        raise PeerLost("the connection broke")
    original(connection, channel, bucket)
ShardConnection._receive = receive
"""


def test_pod_keeps_equal_weights_if_a_connection_breaks_during_a_reply(run: Run, tmp_path: Path) -> None:
    """The repeated reply is exact, so it differs from the encoded buckets that the leader has already passed on."""
    script = (
        edited(LOOP, {LOOP_STARTS: LOOP_STARTS + BREAKS_ONCE, "7)), 8)": "7)), 6)"})
        + "assert is_armed == (rank == 1)\n"
    )
    outcome = run(script, **pods(workers=1, gradients={"encoding": "Int8", "bucketMib": 0.01}))
    assert outcome.code == 0, outcome.output
    assert outcome.result["restarts"] == []
    models = [load_file(tmp_path / f"rank-{rank}.safetensors") for rank in range(2)]
    torch.testing.assert_close(*models, rtol=0, atol=0)


def moved_bytes(outcome: Outcome) -> int:
    """Return the bytes that all workers of LOOP have exchanged with the servers in their steps."""
    assert outcome.code == 0, outcome.output
    return sum(int(file.read_text()) for file in outcome.folder.glob("bytes-*"))


def test_pod_of_four_moves_a_quarter_of_the_bytes(run: Run) -> None:
    separate, reduced = (moved_bytes(run(LOOP, **pods(reduces=each, workers=1, processes=4))) for each in (False, True))
    assert 0.24 * separate < reduced <= 0.26 * separate


@pytest.mark.parametrize("strategy", [name for name in STRATEGIES if name not in ("Synchronous", "LocalSteps")])
def test_strategy_counts_pods_and_replays_exactly(run: Run, tmp_path: Path, strategy: str) -> None:
    outcome = run(LOOP, **pods(strategy))
    assert outcome.code == 0, outcome.output
    with (outcome.folder / "arrivals-ps-0.csv").open() as file:
        pushes = [row for row in csv.DictReader(file) if row["kind"] in ("apply", "reject")]
    assert {row["worker"] for row in pushes} == {"0", "2"}
    applied = [row for row in pushes if row["kind"] == "apply"]  # With a backup, one pod may lose every race.
    assert outcome.result["version"] == len(applied), "a pod's mean is one gradient"
    for first in (0, 2):
        own = [row for row in applied if row["worker"] == str(first)]
        assert [worker["applied"] for worker in outcome.result["workers"][first : first + 2]] == [len(own)] * 2
        models = [load_file(tmp_path / f"rank-{rank}.safetensors") for rank in (first, first + 1)]
        torch.testing.assert_close(*models, rtol=0, atol=0)
    again = run(LOOP, "--replay", str(outcome.folder), **pods(strategy))
    torch.testing.assert_close(final_weights(again), final_weights(outcome), rtol=0, atol=0)


MISTAKES = {
    "table": (
        {
            "nn.Linear(300, 1))": "nn.Linear(300, 1))\nmodel.rows = nn.Embedding(9, 4, sparse=True)",
            ", momentum=0.9": "",
        },
        "rows.weight would be a table on the servers, whose rows each worker pulls and pushes itself; remove "
        "spec.parameterServer.reduceInPod",
    ),
    "fewer steps": (
        {STEP: STEP + "    if (step, rank) == (3, 1): break\n"},
        "worker-1 has ended, but worker-0 in the same pod makes another step",
    ),
    "change on one worker": (
        {STEP: STEP + "    if rank == 1: model[0].bias.data.zero_()\n"},
        "worker-1 changed 0.bias between two steps, but worker-0 did not",
    ),
    "other model": (
        {"nn.Linear(300, 1)": "nn.Linear(300, 1 + paceline.rank())"},
        "worker-1 trains a different model from worker-0",
    ),
    "other loss scale": (
        {
            STEP: "    scaler = torch.amp.GradScaler('cpu', 2.0**rank); scaler.scale(loss).backward(); scaler.step(optimizer)\n"
        },
        "the workers of a pod have different loss scales",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_script_that_cannot_work_is_refused(run: Run, mistake: str) -> None:
    edits, message = MISTAKES[mistake]
    outcome = run(edited(LOOP, edits), **pods(workers=1))
    assert outcome.code == 1, outcome.output
    assert message in outcome.result["error"]["message"], outcome.output


def test_non_finite_gradient_names_its_worker(run: Run) -> None:
    script = edited(LOOP, {"loss.backward()": "(loss * (torch.nan if (step, rank) == (2, 1) else 1)).backward()"})
    outcome = run(script, **pods(workers=1, gradients={"onNonFinite": "Fail"}))
    assert outcome.result["error"]["kind"] == "NotFinite", outcome.output
    assert "worker-1" in outcome.result["error"]["message"]
    assert "worker-0" not in outcome.result["error"]["message"]
