"""A broken ring is repaired by its surviving workers, or else all resume from the checkpoint."""

from pathlib import Path

import pytest

from tests.support.runs import Outcome, Reference, manifest
from tests.support.script_edits import edited
from tests.support.trainer.lost_coordinator import restarts
from tests.support.trainer.restarts import KEPT, ended, started

pytestmark = pytest.mark.slow
# DIES: what happens to which worker in which step, each once: "worker place step" separated by commas
SCRIPT = (
    KEPT
    + """
import os, time, torch, paceline
from torch import nn
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(180, 6), torch.randn(180, 1))
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Tanh(), nn.Linear(16, 1))
        self.register_buffer("large", torch.zeros(40_000))
    def forward(self, x): return self.layers(x)
class Steps(torch.optim.lr_scheduler.LRScheduler):  # Other registered objects would rule out a replacement.
    def __init__(self): pass
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
steps, model = Steps(), Net()
def happens(place):
    for each in filter(None, os.environ.get("DIES", "").split(",")):
        worker, where, step = each.split()
        key = os.environ["SEEN"] + "-" + each.replace(" ", "-")
        if (int(worker), where, int(step)) == (paceline.rank(), place, steps.made) and not os.path.exists(key):
            open(key, "w").close()
            if "CUTS" in os.environ:
                paceline._training().backend._recovery.socket_queues.shut_down()
            else:
                time.sleep(0.3 * (place != "again"))
                wait_until_kept()
                os.kill(os.getpid(), 9)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
model, optimizer = paceline.distribute(model, optimizer)
paceline.state(steps=steps)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=10, shuffle=True))
for epoch in range(4):
    for x, y in loader:
        steps.made += 1
        time.sleep(0.06)  # Time for some snapshots to fall due.
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        happens("forward")
        if any(name.startswith("attempt-") for name in os.listdir(os.environ["PACELINE_OUTPUT"])): happens("again")
        loss.backward()
        happens("backward")
        optimizer.step()
        happens("stepped")
        paceline.report(loss=loss.item())
"""
)
WORKERS = 3


def run(folder: Path, script: str = SCRIPT, every: int = 3, **environment: str) -> Outcome:
    folder.mkdir()
    training = manifest(["python", "train.py"], "AllReduce", workers=WORKERS, checkpoint={"everySteps": every})
    training["spec"]["runPolicy"]["backoffLimit"] = 5
    outcome = ended(started(folder, training, script, **environment), folder)
    assert outcome.code == 0, outcome.output
    return outcome


@pytest.fixture(scope="module")
def sha(reference: Reference) -> str:
    training = manifest(["python", "train.py"], "AllReduce", workers=WORKERS, checkpoint={"everySteps": 3})
    return str(reference(training, SCRIPT).result["weights_sha256"])


@pytest.mark.parametrize(
    "dies",
    [
        "1 forward 5,2 forward 5",  # together: one is left
        "1 stepped 6,1 forward 9,1 backward 12",  # the same again and again
        "0 forward 4,1 forward 10,2 stepped 15",  # one after the other, worker 0 first
        "2 forward 7,2 forward 6",  # again, while it repeats steps
    ],
)
@pytest.mark.sweep_except("2 forward 7,2 forward 6")
def test_killed_workers_do_not_change_the_weights(tmp_path: Path, sha: str, dies: str) -> None:
    outcome = run(tmp_path / "run", DIES=dies)
    assert outcome.result["weights_sha256"] == sha
    assert sorted(restarts(outcome)) == sorted((f"worker-{each[0]}", True) for each in dies.split(","))


@pytest.mark.parametrize("place", ["forward", "backward", "stepped"])
def test_broken_ring_connections_need_no_restart(tmp_path: Path, sha: str, place: str) -> None:
    outcome = run(tmp_path / "run", DIES=f"1 {place} 5,0 {place} 9,1 {place} 9", CUTS="yes")
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == []
    assert "the ring was rebuilt as generation" in outcome.output


def test_losing_all_workers_restarts_all_and_losing_one_more_does_not(tmp_path: Path, sha: str) -> None:
    dies = [f"{worker} forward 8" for worker in range(WORKERS)] + [f"2 again {step}" for step in (4, 7, 8)]
    outcome = run(tmp_path / "run", DIES=",".join(dies))
    assert outcome.result["weights_sha256"] == sha
    assert [alone for _, alone in restarts(outcome)].count(False) == 1, "when all were lost"


DIES_DURING_REJOIN = edited(
    SCRIPT,
    {
        "optimizer = torch.optim": (
            """
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
ask, calls = RendezvousStore._ask, 0
def asks(self, value):
    global calls
    answer = ask(self, value)
    key = os.environ["SEEN"] + "-joined"
    if str(getattr(value, "key", getattr(value, "keys", None))).strip("['").startswith("generation-1/") and paceline.rank() == 1:
        calls += 1
        if calls == int(os.environ["CALLS"]) and not os.path.exists(key):
            open(key, "w").close()
            os.kill(os.getpid(), 9)
    return answer
RendezvousStore._ask = asks
optimizer = torch.optim"""
        )
    },
    count=1,
)


@pytest.mark.parametrize("calls", [1, 2, 3])
def test_ring_recovers_from_death_during_rejoin(tmp_path: Path, sha: str, calls: int) -> None:
    outcome = run(tmp_path / "run", DIES_DURING_REJOIN, DIES="1 forward 5", CALLS=str(calls))
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == [("worker-1", True)] * 2


PEER_DIES_DURING_REJOIN = edited(
    SCRIPT,
    {
        "optimizer = torch.optim": (
            """
from paceline.training.backends.all_reduce import process_group
seen, ordinal = os.environ["SEEN"], os.environ["PACELINE_ORDINAL"]
open(f"{seen}-pid-{ordinal}", "w").write(str(os.getpid()))
kind, name = os.environ["WHILE"].split(".")
kind = getattr(process_group, kind)
def joins(self, *given, does=getattr(kind, name), **named):
    if ordinal == "1" and os.environ["PACELINE_INCARNATION"] != "0" and not os.path.exists(seen + "-other"):
        open(seen + "-other", "w").close()
        os.kill(int(open(seen + "-pid-2").read()), 9)
    return does(self, *given, **named)
setattr(kind, name, joins)
optimizer = torch.optim"""
        )
    },
    count=1,
)


@pytest.mark.parametrize("what", ["GroupMaker.make_default", "GroupMaker.make", "RingGroup.receive"])
def test_replacement_survives_peer_death_during_rejoin(tmp_path: Path, sha: str, what: str) -> None:
    outcome = run(tmp_path / "run", PEER_DIES_DURING_REJOIN, DIES="1 forward 9", WHILE=what)
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == [("worker-1", True), ("worker-2", True)]


REDUCES_ITSELF = edited(
    SCRIPT,
    {
        '        happens("forward")\n': '        torch.distributed.all_reduce(loss.detach().clone()); happens("forward")\n'
    },
)
CHANGES_A_LARGE_BUFFER = edited(SCRIPT, {"steps.made += 1\n": "steps.made += 1; model.large += x.mean()\n"})


@pytest.mark.parametrize("script", [REDUCES_ITSELF, CHANGES_A_LARGE_BUFFER], ids=["reduces itself", "large buffer"])
def test_unreplayable_script_resumes_from_checkpoint(tmp_path: Path, script: str) -> None:
    undisturbed = run(tmp_path / "undisturbed", script)
    outcome = run(tmp_path / "killed", script, DIES="1 backward 9")
    assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
    assert restarts(outcome) == [("worker-1", False)]


SCHEDULE = "torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))"
FORGETS_THE_SCHEDULE = edited(
    SCRIPT,
    {
        "paceline.state(steps=steps)\n": f"paceline.state(steps=steps); schedule = {SCHEDULE}\n",
        '        happens("stepped")\n': '        schedule.step(); happens("stepped")\n',
    },
)


def test_unregistered_scheduler_forces_a_full_restart(tmp_path: Path) -> None:
    outcome = run(tmp_path / "run", FORGETS_THE_SCHEDULE, DIES="1 backward 9")
    assert [alone for _, alone in restarts(outcome)] == [True, False]
    assert "paceline.state(scheduler=scheduler)" in outcome.output


REDUCES_LATER = edited(
    SCRIPT,
    {
        ('        happens("forward")\n'): (
            """        if epoch == 3:
            own = torch.tensor(float(paceline.rank()))
            torch.distributed.all_reduce(own)
            assert own == 3
"""
        )
    },
)


@pytest.mark.real_start
def test_rebuilt_ring_serves_the_scripts_all_reduce(tmp_path: Path, sha: str) -> None:
    outcome = run(tmp_path / "run", REDUCES_LATER, DIES="1 backward 9")
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == [("worker-1", True)]


def test_worker_that_exits_early_is_named(tmp_path: Path) -> None:
    script = edited(
        SCRIPT,
        {
            "        steps.made += 1\n": "        if paceline.rank() == 2 and steps.made == 7: break\n        steps.made += 1\n"
        },
    )
    script = edited(
        script,
        {
            "for epoch in range(4):": "for epoch in range(1 if paceline.rank() == 2 else 2):",
            "batch_size=10": "batch_size=5",
        },
    )
    training = manifest(["python", "train.py"], "AllReduce", workers=WORKERS, checkpoint={"everySteps": 100})
    training["spec"]["runPolicy"]["backoffLimit"] = 0
    outcome = ended(started(tmp_path, training, script), tmp_path)
    assert outcome.code != 0
    assert "worker-2 left before" in outcome.output


def test_streaming_ring_recovers_with_the_same_weights(tmp_path: Path) -> None:
    large = edited(SCRIPT, {"nn.Linear(16, 1))": "nn.Linear(16, 400), nn.Linear(400, 400), nn.Linear(400, 1))"})
    large = edited(large, {"range(4)": "range(2)", "lr=0.01": "lr=0.001"})
    outcome = run(tmp_path / "killed", large, DIES="0 backward 9,1 stepped 9")
    assert sorted(restarts(outcome)) == [("worker-0", True), ("worker-1", True)]
    assert outcome.result["weights_sha256"] == run(tmp_path / "undisturbed", large).result["weights_sha256"]
