"""A process forked by a worker never acts as that worker: it reports no exit or failure and sends nothing."""

import pytest

from paceline_core.modes import MODES
from tests.support.runs import Run
from tests.support.script_edits import edited
from tests.support.trainer.data_runs import PATIENT

FORKS = """
import multiprocessing, os, sys, torch, paceline
torch.manual_seed(0)

class Data(torch.utils.data.Dataset):
    def __len__(self): return 8
    def __getitem__(self, index):
        paceline.report(of_a_data_set=index)
        return torch.ones(4)

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
model, optimizer = paceline.distribute(model, optimizer)

def step(x):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()

def ends(how):
    child = os.fork()
    if child == 0:
        how()
        sys.exit()
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

def fails(): raise ValueError("of a forked process")
def leaves(): sys.exit("of a forked process")
def trains(): step(torch.ones(3, 4))
def joins(): paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=1.0))
def reports(): paceline.report(loss=float("nan"))
def gathers(): paceline.all_gather(1)
def forward():
    with torch.no_grad(): model(torch.ones(3, 4))

for number in range(4):
    step(torch.ones(3, 4))
print("codes", [ends(how) for how in (lambda: None, forward, reports, fails, leaves, trains, joins, gathers)])
multiprocessing.get_context("fork").Process(target=forward).start()
loader = torch.utils.data.DataLoader(Data(), num_workers=2, multiprocessing_context="fork")
for x in paceline.shard(loader):
    step(x)
for number in range(4):
    step(torch.ones(3, 4))
print("all steps made")
"""
WITHIN = """
import multiprocessing, sys, torch, paceline

def train(fails):
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    model, optimizer = paceline.distribute(model, optimizer)
    for number in range(5):
        optimizer.zero_grad()
        model(torch.ones(3, 4)).sum().backward()
        optimizer.step()
    if fails: raise ValueError("in a process of multiprocessing")

if __name__ == "__main__":
    process = multiprocessing.get_context("STARTS").Process(target=train, args=(FAILS,))
    process.start()
    process.join()
    sys.exit(process.exitcode)
"""


@pytest.mark.slow
@pytest.mark.parametrize("strategy", MODES)
def test_forked_child_does_not_affect_the_worker(run: Run, strategy: str) -> None:
    server = {"parameterServer": {"strategy": strategy, **PATIENT[strategy]}} if strategy in PATIENT else {}
    outcome = run(FORKS, strategy=strategy, name=strategy, **server)
    assert outcome.code == 0, outcome.output
    assert outcome.output.count("all steps made") == 2, outcome.output
    assert outcome.output.count("codes [0, 0, 0, 1, 1, 1, 1, 1]") == 2, outcome.output
    assert "was called in a forked process" in outcome.output
    assert [w["step"] for w in outcome.result["workers"]] == [12, 12]
    assert [w["reported"] for w in outcome.result["workers"]] == [{}, {}]
    assert None not in [w["loss"] for w in outcome.result["workers"]]  # The child's NaN would hide the measured one.
    assert outcome.result["loss_not_finite"] is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "starts"), [("Synchronous", "fork"), ("Synchronous", "spawn"), ("AllReduce", "fork")]
)
def test_multiprocessing_child_can_be_the_worker(run: Run, strategy: str, starts: str) -> None:
    script = edited(WITHIN, {"STARTS": starts})
    outcome = run(edited(script, {"FAILS": "False"}), strategy=strategy)
    assert outcome.code == 0, outcome.output
    assert [w["step"] for w in outcome.result["workers"]] == [5, 5]
    failed = run(edited(script, {"FAILS": "True"}), strategy=strategy)
    assert failed.code == 1
    assert "ValueError: in a process of multiprocessing" in failed.result["error"]["message"], failed.output
