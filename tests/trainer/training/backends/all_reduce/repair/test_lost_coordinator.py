"""A killed coordinator is replaced while the workers continue, and the final weights are unchanged."""

import csv
import signal
from pathlib import Path

import pytest

from tests.support.runs import Outcome, manifest
from tests.support.script_edits import edited
from tests.support.trainer.lost_coordinator import restarts
from tests.support.trainer.restarts import ended, started

pytestmark = pytest.mark.slow
WORKERS, STEPS = 2, 24
EACH_ONCE = [(worker, step) for worker in range(WORKERS) for step in range(1, STEPS + 1)]
# KILLS: when who is killed, each once: "worker place step whom" separated by commas; the worker is who does it
SCRIPT = """
import os, time, torch, paceline
from torch import nn
from paceline.training.control.collectives.rendezvous_store import RendezvousStore
from paceline.training.control.collectives.store_client import StoreClient
def kill(whom, number=int(os.environ.get("SIGNAL", "9"))):
    role, _, ordinal = whom.partition("-")
    mine = "PACELINE_TRAINING_ID=" + os.environ["PACELINE_TRAINING_ID"]
    wanted = {each.encode() for each in (mine, "PACELINE_ROLE=" + role, "PACELINE_ORDINAL=" + ordinal)}
    for process in filter(str.isdigit, os.listdir("/proc")):
        try:
            if wanted <= set(open(f"/proc/{process}/environ", "rb").read().split(b"\\0")): os.kill(int(process), number); return True
        except OSError: pass
def happens(place):
    for each in filter(None, os.environ.get("KILLS", "").split(",")):
        worker, where, step, whom = each.split()
        key = os.environ["SEEN"] + "-" + each.replace(" ", "-")
        now = (os.environ["PACELINE_ORDINAL"], place) == (worker, where) and step in ("any", str(steps.made))
        if now and not os.path.exists(key):
            open(key, "w").close()
            while not kill(whom): time.sleep(0.01)  # A replacement may not have started.
class Steps(torch.optim.lr_scheduler.LRScheduler):  # Other registered objects would rule out a replacement.
    def __init__(self): pass
    made = 0
    def state_dict(self): return {"made": self.made}
    def load_state_dict(self, held): self.made = held["made"]
steps = Steps()
def watched(ask):
    def asks(self, value):
        op = value.__struct_config__.tag
        if op == "meet" and "LATE" in os.environ: open(os.environ["LATE"], "w").close()
        happens("asks-" + op)
        answer = ask(self, value)
        happens("answered-" + op)
        return answer
    return asks
for store in (RendezvousStore, StoreClient): store._ask = watched(store._ask)
torch.manual_seed(3)
data = torch.utils.data.TensorDataset(torch.randn(120, 6), torch.randn(120, 1))
model = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Tanh(), nn.Linear(16, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
while os.environ["PACELINE_ORDINAL"] == "1" and "LATE" in os.environ and not os.path.exists(os.environ["LATE"]):
    time.sleep(0.01)
happens("begins")
model, optimizer = paceline.distribute(model, optimizer)
happens("joined")
paceline.state(steps=steps)
loader = paceline.shard(torch.utils.data.DataLoader(data, batch_size=10, shuffle=True))
for epoch in range(4):
    for x, y in loader:
        steps.made += 1
        time.sleep(float(os.environ.get("PAUSE", "0.06")))
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(x), y)
        happens("forward")
        loss.backward()
        happens("backward")
        optimizer.step()
        happens("stepped")
        paceline.report(loss=loss.item())
happens("ends")
if "ALONE" in os.environ and paceline.rank() == 1:
    while kill("worker-0", 0): time.sleep(0.05)
    kill("coordinator-0")
"""


def run(folder: Path, script: str = SCRIPT, saves: bool = True, **environment: str) -> Outcome:
    folder.mkdir()
    saving = {"checkpoint": {"everySteps": 5}} if saves else {}
    training = manifest(["python", "train.py"], "AllReduce", workers=WORKERS, **saving)
    outcome = ended(started(folder, training, script, **environment), folder)
    assert outcome.code == 0, outcome.output
    return outcome


def reported_steps(outcome: Outcome) -> list[tuple[int, int]]:
    with (outcome.folder / "steps.csv").open() as file:
        return sorted((int(row["worker"]), int(row["step"])) for row in csv.DictReader(file))


@pytest.fixture(scope="module")
def sha(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(run(tmp_path_factory.mktemp("undisturbed") / "run").result["weights_sha256"])


MOMENTS = {
    "one has joined": "1 begins 0 coordinator-0",
    "they wait for each other": "0 asks-meet any coordinator-0",
    "the ring is made": "0 answered-set any coordinator-0",
    "all have joined": "1 joined 0 coordinator-0",
    "forward": "0 forward 7 coordinator-0",
    "backward": "1 backward 8 coordinator-0",
    "a step has ended": "0 stepped 9 coordinator-0",
    "one knows that it is to save": "0 answered-save 5 coordinator-0",
    "a part is written": "1 asks-saved any coordinator-0",
    "a part is reported": "0 answered-saved any coordinator-0",
    "twice": "0 forward 7 coordinator-0,1 forward 8 coordinator-0",
    "a worker at the same time": "0 forward 8 coordinator-0,0 forward 8 worker-1",
    "the others wait for another worker": "1 forward 8 worker-1,0 asks-regroup any coordinator-0",
    "another worker joins": "1 forward 8 worker-1,1 answered-regroup any coordinator-0",
    "after the last step": "0 ends 24 coordinator-0",
}


IN_CI = {
    "they wait for each other",
    "forward",
    "one knows that it is to save",
    "a worker at the same time",
    "another worker joins",
    "after the last step",
}


@pytest.mark.parametrize(
    "moment", [entry if entry in IN_CI else pytest.param(entry, marks=pytest.mark.sweep) for entry in MOMENTS]
)
@pytest.mark.sweep_except("a worker at the same time", "after the last step")
def test_workers_survive_a_killed_coordinator(tmp_path: Path, sha: str, moment: str) -> None:
    late = {"LATE": str(tmp_path / "late")} if moment == "one has joined" else {}
    outcome = run(tmp_path / "run", KILLS=MOMENTS[moment], **late)
    assert outcome.result["weights_sha256"] == sha
    assert sorted(restarts(outcome)) == sorted((kill.split()[3], True) for kill in MOMENTS[moment].split(","))
    reported = reported_steps(outcome)
    assert len(set(reported)) == len(reported), "none was made twice"
    killed = {int(kill.split()[3][-1]) for kill in MOMENTS[moment].split(",") if "worker-" in kill}
    assert {entry for entry in EACH_ONCE if entry[0] not in killed} <= set(reported), (
        "only a killed worker's reports may be missing"
    )
    assert {worker["state"] for worker in outcome.result["workers"]} == {"finished"}


def test_coordinator_is_replaced_without_checkpoints(tmp_path: Path, sha: str) -> None:
    outcome = run(tmp_path / "run", saves=False, KILLS="0 forward 7 coordinator-0")
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == [("coordinator-0", True)]


def test_coordinator_is_replaced_after_sigterm(tmp_path: Path, sha: str) -> None:
    outcome = run(tmp_path / "run", KILLS="0 forward 2 coordinator-0", SIGNAL=str(int(signal.SIGTERM)), PAUSE="0.8")
    assert outcome.result["weights_sha256"] == sha
    ((restart),) = outcome.result["restarts"]
    assert (restart["replica"], restart["alone"]) == ("coordinator-0", True)
    assert restart["message"] == "was killed by signal SIGTERM"
    assert reported_steps(outcome) == EACH_ONCE


EXCHANGES = edited(
    SCRIPT,
    {"        loss.backward()\n": "        assert paceline.mean(steps.made) == steps.made\n        loss.backward()\n"},
)
NOT_FINITE = edited(
    SCRIPT, {"        loss.backward()\n": "        (loss * (float('nan') if steps.made == 9 else 1)).backward()\n"}
)


@pytest.mark.parametrize(
    ("script", "question"), [(EXCHANGES, "gather"), (NOT_FINITE, "gradients")], ids=["mean", "not finite"]
)
def test_collective_calls_survive_a_killed_coordinator(tmp_path: Path, script: str, question: str) -> None:
    undisturbed = run(tmp_path / "undisturbed", script)
    for number, phase in enumerate(("asks", "answered")):
        outcome = run(tmp_path / str(number), script, KILLS=f"{number} {phase}-{question} 9 coordinator-0")
        assert outcome.result["weights_sha256"] == undisturbed.result["weights_sha256"]
        assert restarts(outcome) == [("coordinator-0", True)]


def test_new_coordinator_does_not_await_finished_worker(tmp_path: Path, sha: str) -> None:
    outcome = run(tmp_path / "run", ALONE="yes")
    assert outcome.result["weights_sha256"] == sha
    assert restarts(outcome) == [("coordinator-0", True)]
    assert {worker["state"] for worker in outcome.result["workers"]} == {"finished"}
    assert reported_steps(outcome) == EACH_ONCE
