"""Helpers for trainer/training/recovery/test_replaced_worker.py and the tests that build on it."""

from typing import Any

from tests.support.runs import manifest
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import SCRIPT
from tests.support.trainer.restarts import KEPT

STEPS = 21  # of each of the three workers
SLOW = edited(SCRIPT, {"    optimizer.zero_grad()": "    optimizer.zero_grad(); time.sleep(0.02)"})


def asked(mode: str, workers: int, every: int, **spec: Any) -> dict[str, Any]:
    saves = {"everySteps": every}
    return manifest(["python", "train.py"], mode, workers=workers, servers=2, checkpoint=saves, **spec)


BASE = (
    KEPT
    + """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(96, 6), torch.randn(96, 1))
def net(): return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Tanh(), nn.Linear(16, 1))
def dies(place):
    key = os.environ["SEEN"] + "-died"
    if paceline.rank() == int(os.environ.get("VICTIM", "1")) and os.environ.get("DIES") == f"{place} {step}" and not os.path.exists(key):
        wait_until_kept()
        open(key, "w").close()
        os.kill(os.getpid(), 9)
step = 0
"""
)
LOOP = """
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=8, shuffle=True))
for epoch in range(3):
    for x, y in loader:
        step += 1
        time.sleep(0.06)  # Time for some snapshots to fall due.
        dies("drawn")
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        loss.backward()
        dies("backward")
        optimizer.step()
        dies("stepped")
        paceline.report(loss=loss.item())
"""
ADAM = "model = net(); optimizer = torch.optim.Adam(model.parameters(), lr=0.01)\n"
DISTRIBUTE = "model, optimizer = paceline.distribute(model, optimizer)\n"
SCRIPTS = {  # script, whether the worker is replaced alone
    "plain": (BASE + ADAM + DISTRIBUTE + LOOP, True),
    "weights that are loaded after distribute": (
        BASE
        + ADAM
        + DISTRIBUTE
        + "model.load_state_dict({k: v * 0.5 for k, v in model.state_dict().items()})\n"
        + LOOP,
        True,
    ),
    "two batches for a step": (
        BASE
        + ADAM
        + DISTRIBUTE
        + edited(
            LOOP,
            {
                "optimizer.zero_grad()": "optimizer.zero_grad() if step % 2 else None",
                "loss.backward()": "\n        with paceline.no_sync() if step % 2 else __import__('contextlib').nullcontext(): loss.backward()",
                "optimizer.step()": "optimizer.step() if step % 2 == 0 else None",
            },
        ),
        True,
    ),
    "an optimizer that calls a closure": (
        BASE
        + ADAM
        + DISTRIBUTE
        + edited(
            LOOP,
            {
                "        loss.backward()\n": "",
                "optimizer.zero_grad()": "pass",
                "loss = nn": "closure = lambda: (optimizer.zero_grad(), nn",
                "model(x), y)": "model(x), y).backward())",
                "optimizer.step()": "optimizer.step(closure)",
                "paceline.report(loss=loss.item())": "pass",
            },
        ),
        True,
    ),
    "two models by turns": (
        BASE + "model, other = net(), net()\n"
        "optimizer = torch.optim.Adam(model.parameters(), lr=0.01); second = torch.optim.SGD(other.parameters(), lr=0.05, momentum=0.9)\n"
        + DISTRIBUTE
        + "other, second = paceline.distribute(other, second)\n"
        + LOOP
        + "        second.zero_grad(); (other(x) - model(x).detach()).square().mean().backward(); second.step()\n",
        True,
    ),
    "a gradient that is not finite": (
        BASE
        + ADAM
        + DISTRIBUTE
        + edited(
            LOOP, {"loss.backward()": "(loss * (float('nan') if step == 4 and paceline.rank() == 0 else 1)).backward()"}
        ),
        True,
    ),
    "an evaluation that is shared out, and a scheduler, in each epoch": (
        BASE
        + ADAM
        + "scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)\n"
        + DISTRIBUTE
        + "paceline.state(scheduler=scheduler)\nlooked_at = paceline.shard(torch.utils.data.DataLoader(data, batch_size=24))\n"
        + LOOP
        + "    scheduler.step()\n    for x, y in looked_at: model(x); time.sleep(0.1)\n",
        True,
    ),
    "two loaders at once": (
        BASE
        + ADAM
        + DISTRIBUTE
        + "second = paceline.shard(torch.utils.data.DataLoader(torch.randn(96, 6), batch_size=8, shuffle=True))\n"
        + edited(
            LOOP, {"for x, y in loader:": "for (x, y), z in zip(loader, second):", "model(x), y": "model(x + z), y"}
        ),
        True,
    ),
    "a mean over all workers": (
        BASE
        + ADAM
        + "scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)\n"
        + DISTRIBUTE
        + "paceline.state(scheduler=scheduler); paceline.all_gather(paceline.rank())\n"
        + LOOP
        + "        if paceline.mean(loss.item()) > 1: scheduler.step()\n"
        + "    model.eval(); accuracy = paceline.mean({'a': model(data[:8][0]).mean().item()}); model.train()\n",
        True,
    ),
    "batches of its own": (
        BASE
        + ADAM
        + """
class Steps:
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
steps = Steps()
"""
        + DISTRIBUTE
        + "paceline.state(steps=steps)\n"
        + edited(
            LOOP,
            {
                "for epoch in range(3):": "while steps.made < 12:",
                "for x, y in loader:": "for x, y in [data[torch.randint(96, (8,)) + 0]]:",
                "step += 1": "steps.made += 1; step = steps.made",
            },
        ),
        False,
    ),
}
