"""Phases and latency on the simulated accelerator, compared with the costs that the script puts on its clock."""

import csv
import re
import statistics

import pytest

from tests.support.script_edits import edited

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("on_device")]

# Seconds on the virtual clock, so large that the real time between two operators does not matter.
DATA, FORWARD, BACKWARD, COLLECTIVE, APPLY, OTHER = 40, 200, 400, 60, 80, 30
STEPS = 7  # Of each kind.
SCRIPT = f"""
import contextlib, dataclasses, os, torch, paceline
from torch import nn
torch.sim.skip_waits()
torch.sim.collective_seconds = {COLLECTIVE}
slowness = 1 + paceline.rank()

class Cost(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        torch.sim.work({FORWARD} * slowness)
        return x.clone()
    @staticmethod
    def backward(context, gradient):
        torch.sim.work({BACKWARD} * slowness)
        return gradient

@dataclasses.dataclass
class Output:
    value: torch.Tensor

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(2, 2), nn.Linear(2, 2)
    def forward(self, x, wrap=False):
        y = self.last(Cost.apply(self.first(x)))
        return Output(y) if wrap else y

class Optimizer(torch.optim.Optimizer):
    def step(self):
        torch.sim.work({APPLY})

def collate(_):
    torch.sim.work({DATA})
    return torch.ones(1, 2, device="sim")

module = Model().to("sim")
loader = torch.utils.data.DataLoader(range(10000), collate_fn=collate)
SETUP
batches = iter(loader)
for kind in KINDS:
    if kind == "compiled":
        torch.compiler.allow_in_graph(Cost)
        module.compile(backend="eager")
    for _ in range({STEPS}):
        optimizer.zero_grad()
        for number in range(3 if kind == "accumulation" else 1, 0, -1):
            x = next(batches)
            torch.sim.work({OTHER})
            with no_sync() if number > 1 else contextlib.nullcontext():
                if kind == "unmarked":
                    y = module.forward(x)
                else:
                    y = model(x, wrap=True).value if kind == "dataclass" else model(x)
                y.sum().backward()
        optimizer.step()
"""
DISTRIBUTE = """
model, optimizer = paceline.distribute(module, OPTIMIZER)
loader, no_sync = paceline.shard(loader), paceline.no_sync
"""
RING = edited(DISTRIBUTE, {"OPTIMIZER": "Optimizer(module.parameters(), {})"})
SERVERS = edited(DISTRIBUTE, {"OPTIMIZER": "torch.optim.SGD(module.parameters(), lr=0.0)"})
DDP = """
torch.distributed.init_process_group("simccl")
model = nn.parallel.DistributedDataParallel(module)
optimizer, no_sync = Optimizer(module.parameters(), {}), model.no_sync
"""
# Only the third step of each kind is sampled, because DDP rebuilds its buckets in the second.
RARELY_SAMPLED = f"""
from paceline.diagnosis.probe.step_sample import StepSample
StepSample.chooses = lambda _, step: step % {STEPS} == 3
"""


def script(setup, kinds):
    return edited(SCRIPT, {"SETUP": setup, "KINDS": repr(kinds)})


def medians(outcome, worker, index):
    """Return the median of each column over one worker's steps of the kind at `index`."""
    with (outcome.folder / "steps.csv").open() as file:
        rows = [row for row in csv.DictReader(file) if int(row["worker"]) == worker]
    rows = [row for row in rows if index * STEPS < int(row["step"]) <= (index + 1) * STEPS]
    assert len(rows) == STEPS
    columns = ("latency", "wall", "data", "forward", "backward", "encode", "send", "wait", "receive", "apply", "other")
    return {column: statistics.median(float(row[column]) for row in rows) for column in columns}


def truth(kind, worker, wait, apply):
    passes = 3 if kind == "accumulation" else 1
    costs = {"data": DATA, "forward": FORWARD * (1 + worker), "backward": BACKWARD * (1 + worker), "other": OTHER}
    phases = {phase: passes * cost for phase, cost in costs.items()}
    for unseen in ["forward", "backward"] if kind == "unmarked" else []:
        phases["other"] += phases[unseen]
        phases[unseen] = 0
    phases |= {"wait": wait, "apply": apply, "encode": 0, "send": 0, "receive": 0}
    return pytest.approx(phases | {"latency": wait + apply, "wall": sum(phases.values())}, rel=0.05, abs=1.0)


@pytest.mark.parametrize(
    ("setup", "kinds"),
    [
        pytest.param(RING, ["plain", "unmarked", "accumulation", "dataclass"], id="distribute"),
        pytest.param(RING, ["plain", "accumulation", "compiled"], id="compiled", marks=pytest.mark.sweep),
        pytest.param(DDP, ["plain", "accumulation", "dataclass"], id="ddp"),
        pytest.param(RARELY_SAMPLED + RING, ["plain", "unmarked", "accumulation"], id="distribute-ordinary"),
        pytest.param(RARELY_SAMPLED + DDP, ["plain", "accumulation", "dataclass"], id="ddp-ordinary"),
        pytest.param(DDP, ["plain", "accumulation", "compiled"], id="ddp-compiled", marks=pytest.mark.sweep),
    ],
)
def test_ring_reports_accelerator_times_and_straggler(run, setup, kinds):
    outcome = run(script(setup, kinds), strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    for index, kind in enumerate(kinds):
        lead = (FORWARD + BACKWARD) * (3 if kind == "accumulation" else 1)
        for worker, wait in enumerate((lead + COLLECTIVE, COLLECTIVE)):
            assert medians(outcome, worker, index) == truth(kind, worker, wait, APPLY), (kind, worker)
    assert (outcome.result["verdict"]["worker"], outcome.result["verdict"]["cause"]) == (1, "compute")


@pytest.mark.parametrize("sample", ["", RARELY_SAMPLED], ids=["sampled", "ordinary"])
def test_server_mode_worker_reports_accelerator_times(run, sample):
    kinds = ["plain", "unmarked", "accumulation"]
    outcome = run(script(sample + SERVERS, kinds), workers=1)
    assert outcome.code == 0, outcome.output
    for index, kind in enumerate(kinds):
        assert medians(outcome, 0, index) == truth(kind, 0, wait=0, apply=0), kind


# FSDP2 runs its collectives in side streams, and makes the computing stream wait for their events.
SHARDED = f"""
import torch, torch.distributed as dist
torch.sim.skip_waits()
torch.sim.collective_seconds = {COLLECTIVE}
dist.init_process_group("simccl")
slowness = 1 + dist.get_rank()
side, shard = torch.sim.Stream(), torch.ones(2, device="sim")

def collective():
    side.wait_stream(torch.sim.current_stream())
    with torch.sim.stream(side):
        dist.all_reduce(shard)
        return side.record_event()

class Layer(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        torch.sim.work({FORWARD} * slowness)
        torch.sim.current_stream().wait_event(collective())  # The next layer's all-gather.
        return x.clone()
    @staticmethod
    def backward(context, gradient):
        torch.sim.work({BACKWARD} * slowness)
        torch.sim.current_stream().wait_event(collective())  # The last reduce-scatter.
        return gradient

class Model(torch.nn.Linear):
    def forward(self, x):
        return Layer.apply(super().forward(x))

model = Model(2, 2).to("sim")
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
for _ in range({4 * STEPS}):
    model(torch.ones(2, device="sim")).sum().backward()
    optimizer.step()
"""


@pytest.mark.parametrize("sample", ["", RARELY_SAMPLED], ids=["sampled", "ordinary"])
def test_waits_of_a_sharded_models_stream_name_the_slow_worker(run, sample):
    outcome = run(sample + SHARDED, strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    for worker, lead in enumerate((1, 0)):
        expected = {
            "forward": FORWARD * (1 + worker),
            "backward": BACKWARD * (1 + worker),
            "wait": lead * (FORWARD + BACKWARD) + 2 * COLLECTIVE,
            "latency": lead * BACKWARD + COLLECTIVE,
        }
        measured = medians(outcome, worker, index=1)
        assert {name: measured[name] for name in expected} == pytest.approx(expected, rel=0.05)
    (finding,) = outcome.result["findings"]
    assert (finding["cause"], finding["workers"]) == ("compute", [1])
    assert finding["cost"] == pytest.approx((FORWARD + BACKWARD) / measured["wall"], abs=0.05)


def test_long_delay_in_an_ordinary_step_is_not_blamed_on_the_waiting_worker(run):
    delay = 20 * (FORWARD + BACKWARD)
    delayed = f"for step in range({4 * STEPS}):\n    torch.sim.work({delay} * (step == 11 and dist.get_rank()))\n"
    outcome = run(RARELY_SAMPLED + edited(SHARDED, {f"for _ in range({4 * STEPS}):\n": delayed}), strategy="AllReduce")
    assert outcome.code == 0, outcome.output
    with (outcome.folder / "steps.csv").open() as file:
        steps = {int(row["worker"]): row for row in csv.DictReader(file) if row["step"] == "12"}
    computing = [float(steps[worker]["forward"]) + float(steps[worker]["backward"]) for worker in range(2)]
    assert computing == pytest.approx([FORWARD + BACKWARD, 2 * (FORWARD + BACKWARD)], rel=0.05)
    assert float(steps[0]["wait"]) > delay
    assert float(steps[1]["other"]) == pytest.approx(delay, rel=0.05)


SLOW_DEVICE = """
import torch, paceline
model = torch.nn.Linear(2, 2).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
for _ in range(25):
    optimizer.zero_grad()
    loss = model(torch.ones(2, device="sim")).sum()
    torch.sim.work(0.25 * paceline.rank())
    loss.backward()
    optimizer.step()
    paceline.report(loss=loss)
"""


def test_parameter_servers_name_a_slow_device(run):
    outcome = run(SLOW_DEVICE)
    assert outcome.code == 0, outcome.output
    assert (outcome.result["verdict"]["worker"], outcome.result["verdict"]["cause"]) == (1, "compute")
    fast, slow = outcome.result["workers"]
    assert fast["latency_seconds"] > slow["latency_seconds"]


HANGS = """
import time, torch, paceline
model = torch.nn.Linear(2, 2).to("sim")
model, optimizer = paceline.distribute(model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in range(5):
    if step == 3 and paceline.rank() == 1:
        time.sleep(3600)
    model(torch.ones(2, device="sim")).sum().backward()
    optimizer.step()
"""


def test_hang_names_the_worker_that_is_not_waiting(run):
    policy = {"startTimeoutSeconds": 60, "backoffLimit": 0}
    outcome = run(HANGS, strategy="AllReduce", gradients={"timeoutSeconds": 10}, runPolicy=policy)
    assert outcome.code != 0
    assert re.search(r"WorkerHung: worker-1 has made no progress .* while worker-0 waits", outcome.output), (
        outcome.output
    )
