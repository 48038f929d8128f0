"""AllReduce checkpoints resume exactly, and are interchangeable with those of parameter servers."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from paceline import cli
from paceline.training.checkpoint.storage.location import step_of
from tests.support import checkpoint_folder
from tests.support.runs import Outcome, Reference, Run
from tests.support.script_edits import edited
from tests.support.trainer.checkpoints import (
    CHECKPOINT,
    SAMPLE,
    SCRIPT,
    STEPS,
    kill_and_resume,
    seen,
    to_the_end,
)
from tests.support.trainer.ddp_script import DDP

RING = {"strategy": "AllReduce"}
pytestmark = pytest.mark.slow  # each is a few runs of a dozen seconds
TWO = """
import torch, paceline
from torch import nn
torch.manual_seed(5)
maker, critic = nn.Sequential(nn.Linear(4, 30), nn.BatchNorm1d(30), nn.Linear(30, 4)), nn.Linear(4, 1)
torch.manual_seed(50 + paceline.rank())
pairs = [(maker, torch.optim.RMSprop(maker.parameters(), 0.01)), (critic, torch.optim.AdamW(critic.parameters(), 0.01))]
for pair in pairs: paceline.distribute(*pair)
data = torch.utils.data.TensorDataset(torch.randn(160, 4, generator=torch.Generator().manual_seed(1)))
for epoch in range(3):
    for (x,) in paceline.shard(torch.utils.data.DataLoader(data, batch_size=8, shuffle=True)):
        critic.zero_grad()
        (critic(maker(torch.randn_like(x)).detach()) - critic(x)).mean().backward()
        pairs[1][1].step()
        maker.zero_grad()
        (-critic(maker(torch.randn_like(x)))).mean().backward()
        pairs[0][1].step()
"""
TWICE = """
import torch, paceline
torch.manual_seed(3)
data = torch.utils.data.DataLoader(torch.randn(160, 4), batch_size=4, shuffle=True)
model = torch.nn.Linear(4, 1)
model, optimizer = paceline.distribute(model, torch.optim.Adam(model.parameters(), lr=0.01))
for x in paceline.shard(data):
    for _ in range(2):
        optimizer.zero_grad()
        (model(x) - x.sum()).square().mean().backward()
        optimizer.step()
"""
LIMITED = """
import resource, time, torch, paceline
from torch import nn
torch.manual_seed(3)
model = nn.Linear(40, 40)
optimizer = torch.optim.Adam(model.parameters())
model, optimizer = paceline.distribute(model, optimizer)
for step in range(12):
    if paceline.rank() == 1:
        most = 2000 if step < 6 else resource.RLIM_INFINITY
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, resource.RLIM_INFINITY))
    model(torch.randn(8, 40)).square().mean().backward()
    optimizer.step(); optimizer.zero_grad()
    time.sleep(0.1)
"""


def weights(of: Outcome, file: str = "weights.safetensors") -> dict[str, torch.Tensor]:
    return load_file(of.folder / file)


def difference(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    assert one.keys() == other.keys()
    return max(float((one[name].double() - other[name].double()).abs().max()) for name in one)


def middle(of: Outcome) -> Path:
    """Return the run's middle checkpoint; there may be few, because one that is due during a write is skipped."""
    found = checkpoint_folder.complete(of.folder / "checkpoints")
    assert found
    return found[len(found) // 2]


@pytest.fixture(scope="module")
def undisturbed(reference: Reference) -> dict[str, Outcome]:
    """Return the undisturbed runs, by strategy."""
    return {strategy: to_the_end(reference, strategy) for strategy in ("AllReduce", "Synchronous")}


@pytest.mark.scalable
@pytest.mark.timeout(240 + 60 * SAMPLE)
def test_all_reduce_resumes_exactly_after_any_kill(
    tmp_path: Path, run: Run, undisturbed: dict[str, Outcome], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    kill_and_resume(tmp_path, run, undisturbed["AllReduce"], "AllReduce")


CLIPS = edited(
    SCRIPT,
    {
        "        each_step.step()\n": "        each_step.step()\n        for p in model.parameters(): p.data.clamp_(-0.05, 0.05)\n"
    },
)


def test_weights_clipped_after_step_resume_exactly(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    whole = run(CLIPS, **RING, checkpoint=CHECKPOINT)
    assert whole.code == 0, whole.output
    resumed = run(CLIPS, "--resume", str(middle(whole)), **RING)
    assert resumed.code == 0, resumed.output
    assert resumed.result["weights_sha256"] == whole.result["weights_sha256"]


FOLLOWS = """
import torch, paceline
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.online, self.target = nn.Linear(8, 8), nn.Linear(8, 8).requires_grad_(False)
        self.register_buffer("center", torch.zeros(8))
        self.register_buffer("seen", torch.zeros(()))
    def forward(self, x):
        self.seen += 1
        return self.online(x) - self.target(x).detach() - self.center + self.seen / 100
torch.manual_seed(3)
model = Net()
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.online.parameters(), lr=0.01, momentum=0.9))
data = torch.utils.data.DataLoader(torch.randn(200, 8), batch_size=5, shuffle=True)
for step, x in enumerate(paceline.shard(data), START):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    if step % 4 == 0:
        model.target.load_state_dict(model.online.state_dict())
        model.center.copy_(model.online.bias.detach())
"""


@pytest.mark.parametrize(
    ("first", "second"),
    [("Synchronous", "Synchronous"), ("AllReduce", "AllReduce"), ("Synchronous", "AllReduce")],
)
def test_target_network_updated_after_step_is_restored(run: Run, first: str, second: str) -> None:
    whole = run(edited(FOLLOWS, {"START": "1"}), strategy=first, checkpoint=CHECKPOINT)
    assert whole.code == 0, whole.output
    path = middle(whole)
    steps_done = int(path.name[5:])
    resumed = run(edited(FOLLOWS, {"START": str(steps_done + 1)}), "--resume", str(path), strategy=second)
    assert resumed.code == 0, resumed.output
    assert difference(weights(resumed), weights(whole)) < (1e-99 if first == second else 1e-6)


@pytest.mark.parametrize(("first", "second"), [("AllReduce", "Synchronous"), ("Synchronous", "AllReduce")])
def test_checkpoint_resumes_in_other_topology(
    tmp_path: Path, run: Run, undisturbed: dict[str, Outcome], monkeypatch: pytest.MonkeyPatch, first: str, second: str
) -> None:
    monkeypatch.setenv("SEEN", str(tmp_path / "seen"))
    path = middle(undisturbed[first])
    resumed = run(SCRIPT, "--resume", str(path), strategy=second, servers=3, checkpoint=CHECKPOINT)
    assert resumed.code == 0, resumed.output
    assert resumed.result["version"] == STEPS
    assert resumed.result["resumed_from"] == str(path)
    assert difference(weights(resumed), weights(undisturbed[first])) < 1e-6
    for rank in (0, 1):
        assert seen(tmp_path, rank) == seen(undisturbed[first].folder.parent, rank)[int(path.name[5:]) :]


def test_checkpoint_commands_read_ring_checkpoints(
    tmp_path: Path, undisturbed: dict[str, Outcome], capsys: pytest.CaptureFixture[str]
) -> None:
    run, exported = str(undisturbed["AllReduce"].folder), tmp_path / "exported.safetensors"
    for command in ("list", "verify", "show"):
        assert cli.main(["checkpoint", command, run]) == 0
    assert '"shards": 2' in capsys.readouterr().out
    assert cli.main(["checkpoint", "export", str(middle(undisturbed["AllReduce"])), str(exported)]) == 0
    assert load_file(exported).keys() == weights(undisturbed["AllReduce"]).keys()


def test_checkpoint_waits_for_all_steps_of_batch(run: Run) -> None:
    whole = run(TWICE, checkpoint={"everySteps": 5, "keep": 99}, **RING)
    assert whole.code == 0, whole.output
    saved = {step_of(path.name) for path in checkpoint_folder.complete(whole.folder / "checkpoints")}
    assert saved <= {6, 10, 16, 20, 26, 30, 36, 40}, "those of 5, 15, 25 and 35 wait for the second step"
    again = run(TWICE, "--resume", str(middle(whole)), **RING)
    assert again.result["weights_sha256"] == whole.result["weights_sha256"], again.output


def test_timed_two_model_checkpoint_resumes_in_both_topologies(run: Run) -> None:
    whole = run(TWO, **RING, checkpoint={"everySeconds": 0.05, "keep": 99})
    assert whole.code == 0, whole.output
    path = middle(whole)
    found = checkpoint_folder.manifest(path)
    assert found is not None
    assert found.versions[0] == found.versions[1] > 0
    for strategy in ("AllReduce", "Synchronous"):
        resumed = run(TWO, "--resume", str(path), strategy=strategy, checkpoint={"everySteps": 999})
        assert resumed.code == 0, resumed.output
        assert resumed.result["version"] == whole.result["version"] == 60
        for file in ("weights.safetensors", "weights-1.safetensors"):
            assert difference(weights(resumed, file), weights(whole, file)) < (
                1e-6 if strategy != "AllReduce" else 1e-99
            )


PHASES = """
import torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.DataLoader(torch.randn(80, 4), batch_size=4, shuffle=True)
made = []
def another():
    made.append(nn.Linear(4, 4))
    return paceline.distribute(made[-1], torch.optim.Adam(made[-1].parameters(), lr=0.01))[1]
early = [another() for _ in range(EARLY)]
for phase in range(2):
    optimizer = another()
    for x in paceline.shard(data):
        optimizer.zero_grad()
        (made[-1](x) - x).square().mean().backward()
        optimizer.step()
"""


@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_model_distributed_after_checkpoint_starts_fresh(run: Run, strategy: str) -> None:
    """Each model trains for 10 steps, and the run resumes from steps 5 and 10."""
    slow = edited(PHASES, {"optimizer.step()": "optimizer.step(); __import__('time').sleep(0.1)"})
    whole = run(edited(slow, {"EARLY": "0"}), strategy=strategy, checkpoint={"everySteps": 5, "keep": 9})
    assert whole.code == 0, whole.output
    for step in (5, 10):
        path = whole.folder / f"checkpoints/step-{step:09d}"
        resumed = run(edited(PHASES, {"EARLY": "0"}), "--resume", str(path), strategy=strategy)
        assert resumed.code == 0, resumed.output
        for file in ("weights.safetensors", "weights-1.safetensors"):
            assert difference(weights(resumed, file), weights(whole, file)) == 0.0
    refused = run(edited(PHASES, {"EARLY": "1"}), "--resume", str(path), strategy=strategy)
    assert refused.code == 1
    assert "has 1 optimizers, but the script distributes more" in refused.output


OTHER_WAY = edited(TWO, {"for pair in pairs:": "for pair in reversed(pairs):"})


@pytest.mark.parametrize("script", [TWO, OTHER_WAY])
def test_servers_resume_exactly_in_either_optimizer_order(run: Run, script: str) -> None:
    outcome = run(script, checkpoint={"everySteps": 7, "keep": 99})
    assert outcome.code == 0, outcome.output
    resumed = run(script, "--resume", str(middle(outcome)))
    assert resumed.result["weights_sha256"] == outcome.result["weights_sha256"], resumed.output


def test_asynchronous_warns_about_optimizer_order(run: Run) -> None:
    for script, warns in ((TWO, True), (OTHER_WAY, False)):
        outcome = run(script, strategy="Asynchronous", checkpoint={"everySteps": 7, "keep": 99})
        assert outcome.code == 0, outcome.output
        assert ("call paceline.distribute() in the order of the steps" in outcome.output) == warns


BEST = """
import pathlib, torch, paceline
class Best:
    path = None
    def state_dict(self): return {"path": self.path}
    def load_state_dict(self, state): self.path = state["path"]
model, best = torch.nn.Linear(4, 1), Best()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model, optimizer = paceline.distribute(model, optimizer)
paceline.state(best=best)
for step, x in enumerate(paceline.shard(torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=2))):
    optimizer.zero_grad(); model(x).pow(2).mean().backward(); optimizer.step()
    if step == 2: best.path = pathlib.Path("best.pt")
"""


@pytest.mark.parametrize("strategy", ["Synchronous", "AllReduce"])
def test_unsavable_state_warns_and_training_continues(run: Run, strategy: str) -> None:
    outcome = run(BEST, strategy=strategy, checkpoint={"everySteps": 5})
    assert outcome.code == 0, outcome.output
    assert "a checkpoint could not be saved, and the training continues: the state of worker-" in outcome.output
    assert "['best']['path']: a PosixPath cannot be saved" in outcome.output


def test_next_checkpoint_succeeds_after_failed_part(run: Run) -> None:
    outcome = run(LIMITED, **RING, checkpoint={"everySteps": 2, "keep": 99})
    assert outcome.code == 0, outcome.output
    assert "a checkpoint could not be saved, and the training continues: worker-1: " in outcome.output
    assert outcome.result["failed_saves"] > 0
    assert "could not be saved" in outcome.output.partition("Succeeded in")[2]
    assert "File too large" in outcome.output
    kept = checkpoint_folder.complete(outcome.folder / "checkpoints")
    assert kept
    assert all(int(path.name[5:]) >= 6 for path in kept), "that of step 6 is written when the seventh begins"


CHANGED = "optimizer.add_param_group({'params': [torch.nn.Parameter(torch.zeros(3))]})"


@pytest.mark.parametrize(
    ("script", "code", "words"),
    [
        (edited(DDP, {"CHANGE": "pass"}), 1, "must save and resume by itself"),
        (
            edited(LIMITED, {"for step": f"{CHANGED}\nfor step"}),
            0,
            "has changed since paceline.distribute(): 3 parameters",
        ),
        (
            edited(LIMITED, {"Adam(model.parameters())": "Adam([{'params': model.parameters(), 'why': print}])"}),
            1,
            "['why']",
        ),
        (
            edited(
                LIMITED,
                {
                    "torch.optim.Adam": "torch.optim.LBFGS",
                    "optimizer.step()": "optimizer.step(lambda: model(torch.ones(8, 40)).square().mean())",
                },
            ),
            0,
            "neither a tensor nor a number",
        ),
    ],
)
def test_unsavable_setups_are_reported(run: Run, script: str, code: int, words: str) -> None:
    outcome = run(script, **RING, checkpoint={"everySteps": 3})
    assert outcome.code == code, outcome.output
    assert words in outcome.output


def test_ring_refuses_asynchronous_checkpoint(run: Run) -> None:
    settings: dict[str, Any] = {"checkpoint": {"everySteps": 5}}
    whole = run(LIMITED, strategy="Asynchronous", **settings)
    assert whole.code == 0, whole.output
    refused = run(LIMITED, "--resume", str(whole.folder), **RING, **settings)
    assert refused.code == 1
    assert "AllReduce can resume only if every worker took part in all" in refused.output


TWO_OPTIMIZERS = """
import time, torch, paceline
model = torch.nn.Linear(4, 4)
optimizers = [torch.optim.SGD([model.weight]), torch.optim.AdamW([model.bias])]
for optimizer in optimizers:
    paceline.distribute(model, optimizer)
for _, x in paceline.steps(paceline.shard(torch.utils.data.DataLoader(torch.arange(160.0).view(40, 4), 4)), 8):
    model.zero_grad()
    model(x).mean().backward()
    time.sleep(0.2 if paceline.rank() == 0 else 0)
    for optimizer in optimizers:
        optimizer.step()
"""


@pytest.mark.slow
def test_two_optimizers_save_with_a_late_worker(run):
    outcome = run(TWO_OPTIMIZERS, strategy="AllReduce", checkpoint={"everySteps": 5})
    assert outcome.code == 0, outcome.output
    assert outcome.result["restarts"] == []
    assert "is saved" in outcome.output
