"""Scripts with unusual training loops end with the same weights after a worker is killed.

If the ring cannot be repaired, all workers resume from the newest checkpoint.
"""

import os
from pathlib import Path

import pytest

from tests.support.runs import Outcome, manifest
from tests.support.script_edits import edited
from tests.support.trainer.restarts import KEPT, ended, started

pytestmark = [pytest.mark.slow, pytest.mark.scalable]
BASE = (
    KEPT
    + """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(96, 6), torch.randn(96, 1))
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))
        self.slow = nn.Linear(6, 16).requires_grad_(False)
        self.register_buffer("large", torch.zeros(40_000))
        self.register_buffer("temperature", torch.ones(1))
    def forward(self, x): return self.layers(x) * self.temperature + self.slow(x).mean() + self.large[0]
def dies(place, made):
    key = os.environ["SEEN"] + "-died"
    if paceline.rank() == int(os.environ["VICTIM"]) and os.environ.get("DIES") == f"{place} {made}" and not os.path.exists(key):
        wait_until_kept()
        open(key, "w").close()
        os.kill(os.getpid(), 9)
class Steps(torch.optim.lr_scheduler.LRScheduler):  # Other registered objects would rule out a replacement.
    def __init__(self): pass
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
steps, model = Steps(), Net()
mse = nn.functional.mse_loss
"""
)
LOOP = """
paceline.state(steps=steps)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=8, shuffle=True))
for epoch in range(2):
    for x, y in loader:
        steps.made += 1
        time.sleep(0.06)  # Time for some snapshots to fall due.
        BODY
"""
ADAM = "model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.01))\n"
STEP = "optimizer.zero_grad(); mse(model(x), y).backward(); dies('backward', steps.made); optimizer.step(); dies('stepped', steps.made)\n"


def script(body: str, setup: str = ADAM, loop: str = LOOP) -> str:
    lines = body.strip().splitlines()
    return BASE + setup + edited(loop, {"BODY": "\n        ".join(lines)})


SCRIPTS = {  # script, where it dies, whether all begin again
    "several steps for a batch": (
        script(
            "with torch.no_grad(): old = model(x)\nfor _ in range(3):\n"
            "    optimizer.zero_grad(); (mse(model(x), y) + mse(model(x), old)).backward(); dies('backward', steps.made)\n"
            "    optimizer.step(); dies('stepped', steps.made)"
        ),
        {"backward 6": False, "stepped 6": True},
    ),
    "two models, one of which computes before the other steps": (
        script(
            "made = model(x); dies('forward', steps.made)\n"
            "second.zero_grad(); (other(made.detach()) - y).square().mean().backward(); second.step()\n"
            "dies('stepped', steps.made)\noptimizer.zero_grad(); other(made).square().mean().backward(); optimizer.step()",
            "other = nn.Linear(1, 1)\nother, second = paceline.distribute(other, torch.optim.Adam(other.parameters(), lr=0.02))\n"
            + ADAM,
        ),
        {"forward 6": False, "stepped 6": True},
    ),
    "weights that are changed before the gradients": (
        script("with torch.no_grad():\n    for p in model.parameters(): p.mul_(0.99)\n" + STEP),
        {"backward 6": True},
    ),
    "weights that are changed between two passes": (
        script(
            "optimizer.zero_grad(); mse(model(x), y).backward()\nheld = [p.detach().clone() for p in model.parameters()]\n"
            "with torch.no_grad():\n    for p in model.parameters(): p.add_(0.05 * p.grad) if p.grad is not None else None\n"
            "optimizer.zero_grad(); mse(model(x), y).backward(); dies('backward', steps.made)\n"
            "with torch.no_grad():\n    for p, h in zip(model.parameters(), held): p.copy_(h)\n"
            "optimizer.step()"
        ),
        {"backward 6": True},
    ),
    "frozen weights that follow": (
        script(
            "for s, p in zip(model.slow.parameters(), model.layers[0].parameters()): s.data.mul_(0.9).add_(p.data, alpha=0.1)\n"
            + STEP
        ),
        {"backward 6": True, "stepped 6": True},
    ),
    "a large buffer that changes once": (
        script("if steps.made == 6: model.large += x.mean()\n" + STEP),
        {"backward 6": True, "stepped 6": True},
    ),
    "a small buffer that is changed after each step": (  # if no step is made again, all begin again
        script(STEP + "model.temperature *= 0.9"),
        {"backward 6": None, "stepped 6": None},
    ),
    "a buffer that is registered in the first steps": (
        script(
            "if not hasattr(model, 'late'): model.register_buffer('late', torch.zeros(3))\nmodel.late += 1\n" + STEP
        ),
        {"backward 6": True},
    ),
    "a scaler that leaves out a step": (
        script(
            "optimizer.zero_grad(); loss = mse(model(x), y) * (float('inf') if steps.made == 5 and paceline.rank() == 0 else 1)\n"
            "scaler.scale(loss).backward(); dies('backward', steps.made)\nscaler.step(optimizer); scaler.update()",
            ADAM + "scaler = torch.amp.GradScaler('cpu', growth_interval=4); paceline.state(scaler=scaler)\n",
        ),
        {"backward 7": None, "backward 6": None},
    ),
    "an optimizer that counts in its settings": (
        script(
            STEP,
            "class Counts(torch.optim.SGD):\n    def step(self, closure=None):\n        for g in self.param_groups: g['lr'] *= 0.95\n"
            "        return super().step(closure)\n"
            "model, optimizer = paceline.distribute(model, Counts(model.parameters(), lr=0.1, momentum=0.9))\n",
        ),
        {"backward 6": True},
    ),
    "parameters that are added": (
        script(
            "if steps.made == 4: optimizer.add_param_group({'params': list(model.layers[3].parameters())})\n" + STEP,
            "model, optimizer = paceline.distribute(model, torch.optim.Adam(model.layers[0].parameters(), lr=0.01))\n",
        ),
        {"backward 6": None},
    ),
    "a loader that restarts by itself": (
        script(
            "z = next(more)\noptimizer.zero_grad(); mse(model(x + z), y).backward(); dies('backward', steps.made); optimizer.step()",
            ADAM
            + "second = paceline.shard(torch.utils.data.DataLoader(torch.randn(96, 6), batch_size=8, shuffle=True))\n"
            "def cycled():\n    while True: yield from second\nmore = cycled()\n",
        ),
        {"backward 7": None, "backward 6": False},
    ),
    "frozen weights that follow after each step": (
        script(
            STEP
            + "for s, p in zip(model.slow.parameters(), model.layers[0].parameters()): s.data.mul_(0.9).add_(p.data, alpha=0.1)"
        ),
        {"backward 6": False, "stepped 6": False},
    ),
    "an optimizer's state that is changed after each step": (
        script(STEP + "for held in optimizer.state.values(): held['exp_avg'].mul_(0.5)"),
        {"backward 6": False},
    ),
    "data of one layer that is changed before the gradients": (
        script("model.layers[0].bias.data.mul_(0.9)\n" + STEP),
        {"backward 6": True},
    ),
    "an optimizer's state that is changed before the gradients": (
        script("for held in optimizer.state.values(): held['exp_avg'].mul_(0.5)\n" + STEP),
        {"backward 6": True},
    ),
    "a layer that is frozen at first": (
        script(
            "model.layers[0].requires_grad_(steps.made > 4)\n" + STEP, "model.layers[0].requires_grad_(False)\n" + ADAM
        ),
        {"backward 4": False, "backward 5": None, "backward 8": False, "stepped 5": False},
    ),
    "weights that are changed after each epoch": (
        script(STEP) + "    with torch.no_grad():\n        for p in model.parameters(): p.mul_(0.9)\n",
        {"backward 7": False},
    ),
    "gradients of two batches, each reduced": (
        script(
            "mse(model(x), y).backward(); dies('backward', steps.made)\nif steps.made % 2 == 0: optimizer.step(); optimizer.zero_grad()"
        ),
        {"backward 6": None, "backward 7": None},
    ),
    "gradients of three batches, reduced once": (
        script(
            "sums = steps.made % 3 == 0\nwith nullcontext() if sums else paceline.no_sync(): mse(model(x), y).backward()\n"
            "dies('backward', steps.made)\nif sums: optimizer.step(); optimizer.zero_grad()",
            "from contextlib import nullcontext\n" + ADAM,
        ),
        {"backward 5": False, "backward 6": False, "backward 7": False},
    ),
    "gradients of three passes, which are set aside": (
        script(
            "held = [torch.zeros_like(p) for p in model.parameters() if p.requires_grad]\nfor power in (1, 2, 4):\n"
            "    optimizer.zero_grad(); (mse(model(x), y) ** power).backward(); dies(f'pass {power}', steps.made)\n"
            "    for h, p in zip(held, [p for p in model.parameters() if p.requires_grad]): h.add_(p.grad.sign())\n"
            "for h, p in zip(held, [p for p in model.parameters() if p.requires_grad]): p.grad.add_(h, alpha=0.1)\n"
            "optimizer.step()"
        ),
        {"pass 1 6": None, "pass 2 6": None, "pass 4 6": None},
    ),
    "a model that steps each fourth time": (
        script(
            "second.zero_grad(); (other(model(x).detach()) - y).square().mean().backward(); dies('backward', steps.made); second.step()\n"
            "if steps.made % 4 == 0: optimizer.zero_grad(); mse(model(x), y).backward(); optimizer.step()",
            "other = nn.Linear(1, 1)\nother, second = paceline.distribute(other, torch.optim.Adam(other.parameters(), lr=0.02))\n"
            + ADAM,
        ),
        {"backward 3": None, "backward 6": None, "backward 7": None},
    ),
    "a pass before the first step": (
        script(STEP, ADAM + "for x, y in paceline.shard(torch.utils.data.DataLoader(data, batch_size=24)): model(x)\n"),
        {"backward 1": None, "backward 2": None},
    ),
    "an optimizer that needs each gradient": (
        script(
            STEP,
            "class Plain(torch.optim.Optimizer):\n    def __init__(self, params): super().__init__(params, {})\n"
            "    @torch.no_grad()\n    def step(self, closure=None):\n        for p in self.param_groups[0]['params']: p.add_(p.grad, alpha=-0.05)\n"
            "model, optimizer = paceline.distribute(model, Plain([p for p in model.parameters() if p.requires_grad]))\n",
        ),
        {"backward 6": None},
    ),
    "a second model that is distributed later": (
        script(
            STEP + "if steps.made == 8:\n    other = nn.Linear(6, 1)\n"
            "    other, second = paceline.distribute(other, torch.optim.Adam(other.parameters(), lr=0.02))\n"
            "if steps.made > 8: second.zero_grad(); mse(other(x), y).backward(); second.step()"
        ),
        {"backward 6": False},
    ),
}


def outcome_of(folder: Path, text: str, mode: str = "AllReduce", **environment: str) -> Outcome:
    folder.mkdir()
    training = manifest(["python", "train.py"], mode, workers=2, checkpoint={"everySteps": 3})
    outcome = ended(started(folder, training, text, **environment), folder)
    assert outcome.code == 0, outcome.output
    return outcome


WHOLE = "PACELINE_KILL_STEPS" in os.environ
SAMPLE = (
    "several steps for a batch",
    "frozen weights that follow",
    "a large buffer that changes once",
    "a scaler that leaves out a step",
)


@pytest.mark.parametrize("name", SCRIPTS if WHOLE else SAMPLE)  # `make sweep` has all
def test_ring_recovery_preserves_weights_across_scripts(tmp_path: Path, name: str) -> None:
    text, deaths = SCRIPTS[name]
    victim = str(list(SCRIPTS).index(name) % 2)
    expected = outcome_of(tmp_path / "undisturbed", text, VICTIM=victim)
    for kill_point, begins_again in deaths.items():
        outcome = outcome_of(tmp_path / kill_point.replace(" ", "-"), text, VICTIM=victim, DIES=kill_point)
        assert outcome.result["weights_sha256"] == expected.result["weights_sha256"], (kill_point, outcome.output)
        restarted_alone = [restart["alone"] for restart in outcome.result["restarts"]]
        assert restarted_alone, kill_point
        if begins_again is not None:
            assert restarted_alone[-1] is not begins_again, (kill_point, outcome.output)


FETCHES_AHEAD = (
    BASE
    + ADAM
    + """
paceline.state(steps=steps)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=8, shuffle=True))
for epoch in range(2):
    batches = iter(loader)
    batch = next(batches, None)
    while batch is not None:
        steps.made += 1
        time.sleep(0.06)
        x, y = batch
        optimizer.zero_grad(); mse(model(x), y).backward(); dies('backward', steps.made)
        batch = next(batches, None)
        optimizer.step(); dies('stepped', steps.made)
"""
)


@pytest.mark.parametrize("mode", ["Synchronous", "AllReduce"])
@pytest.mark.parametrize("place", ["backward 5", "stepped 6", "backward 8"][:: 1 if WHOLE else 2])
def test_prefetched_batch_survives_a_killed_worker(tmp_path: Path, mode: str, place: str) -> None:
    expected = outcome_of(tmp_path / "undisturbed", FETCHES_AHEAD, mode, VICTIM="1").result
    outcome = outcome_of(tmp_path / "killed", FETCHES_AHEAD, mode, VICTIM="1", DIES=place)
    assert outcome.result["version"] == expected["version"] == 12
    assert outcome.result["weights_sha256"] == expected["weights_sha256"], outcome.output


@pytest.mark.parametrize("mode", ["Synchronous", "AllReduce"])
def test_step_before_the_loop_repeats_with_a_warning(tmp_path: Path, mode: str) -> None:
    early = "optimizer.zero_grad(); model(torch.ones(4, 6)).square().mean().backward(); optimizer.step()\n"
    outcome = outcome_of(tmp_path / "killed", script(STEP, ADAM + early), mode, VICTIM="1", DIES="backward 6")
    assert not outcome.result["restarts"][-1]["alone"]
    assert "the resumed run repeats that step" in outcome.output
    assert outcome.result["version"] == 1 + 12 + 1


NOT_ON_SERVERS = (
    "an optimizer that counts in its settings",
    "parameters that are added",
    "an optimizer that needs each gradient",
)
SYNCHRONOUS = [name for name in SCRIPTS if name not in NOT_ON_SERVERS]
if not WHOLE:
    SYNCHRONOUS = ["several steps for a batch"]


@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_synchronous_recovery_preserves_script_weights(tmp_path: Path, name: str) -> None:
    text, deaths = SCRIPTS[name]
    victim = str(list(SCRIPTS).index(name) % 2)
    expected = outcome_of(tmp_path / "undisturbed", text, "Synchronous", VICTIM=victim)
    for kill_point in deaths:
        outcome = outcome_of(
            tmp_path / kill_point.replace(" ", "-"), text, "Synchronous", VICTIM=victim, DIES=kill_point
        )
        assert outcome.result["weights_sha256"] == expected.result["weights_sha256"], (kill_point, outcome.output)
        assert outcome.result["restarts"], kill_point
