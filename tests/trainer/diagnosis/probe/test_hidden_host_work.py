"""On the simulated accelerator, host work and garbage collection cost only as long as the device idles."""

import json
import os
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest
import torch

from paceline.diagnosis._torch.code_sites import Owner, Site
from paceline.diagnosis.probe import collector_pauses
from paceline.diagnosis.probe.phase_clock import Step
from paceline.diagnosis.probe.sample_totals import SampleTotals
from paceline.diagnosis.probe.stack_sampler import Sample
from paceline_core.diagnosis import account
from paceline_core.diagnosis.measurements import Work
from paceline_core.diagnosis.samples import Activity, StepPart, select
from tests.support import simulated_device

# The seconds are on the virtual clock, and so large that real time does not matter.
SCRIPT = """
import gc, json, time, torch
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.step_rows import LastStep, StepReports, StepRow
torch.sim.skip_waits()
gc.freeze()
gc.disable()
UNIT = 1000

class Model(torch.nn.Linear):
    def forward(self, x, units):
        torch.sim.work(units * UNIT)
        return super().forward(x)

class Garbage:
    def __init__(self):
        self.cycle = self
    def __del__(self):
        torch.sim.host_work(10 * UNIT)

def collect(loss, units=0, generation=2):
    torch.sim.work(units * UNIT)
    Garbage()
    gc.collect(generation)

model, x, clock = Model(2, 2).to("sim"), torch.ones(2, device="sim"), PhaseClock()
PhaseHooks(model, x.device, clock, InjectedDelay(""))
recorder = StepReports(x.device)

def step(units, line):
    clock.end_step()
    loss = model(x, units).sum()
    line(loss)
    loss.backward()
    row = StepRow(1, clock.end_step(), LastStep(1, 0, True, ""), 0, (0, 0))
    row.wait()
    assert row.settle()
    return round(sum(recorder.steps([row])[0].paused.values()) / UNIT)

print(json.dumps({
    "full": [step(0, lambda loss: collect(loss, units)) for units in (20, 4, 0)],
    "young": [step(units, lambda loss: collect(loss, generation=1)) for units in (20, 4, 0)],
}))
"""


@pytest.mark.slow
def test_garbage_collection_costs_only_while_the_simulated_device_idles():
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], env=os.environ | simulated_device.variables())
    assert json.loads(output) == {
        "full": [0, 6, 10],
        "young": [0, 6, 10],
    }


@pytest.mark.parametrize("idle", [0, 6, 10])
def test_host_time_costs_only_while_the_device_idles(idle):
    stack = (Site(Owner.USER, "__main__", "train.py", 1, "main", "log"),)
    samples = [Sample(at, at, 1, stack, "forward", is_device_idle=at < idle) for at in range(10)]
    totals = SampleTotals(100)
    totals.add(Step([("forward", 0)], 10, device=object()), Work(20), samples, (), {})
    taken = totals.take()
    assert sum(select(taken.divided_lines(), [StepPart.STEP]).values()) == idle
    assert account.of([taken], []).device_idle == pytest.approx(idle / 20)


@pytest.mark.parametrize(
    ("leaf", "is_busy"),
    [
        (Site(Owner.TORCH, "torch.cuda", "__init__.py", 1, "synchronize"), True),
        (Site(Owner.TORCH, "torch.cuda.streams", "streams.py", 1, "Event.synchronize"), True),
        (Site(Owner.USER, "__main__", "train.py", 2, "fetch", "synchronize"), True),
        (Site(Owner.USER, "__main__", "train.py", 2, "synchronize"), False),
    ],
    ids=["device", "event", "native method", "the user's function"],
)
def test_synchronizing_with_another_stream_is_not_idle_time(leaf, is_busy):
    stack = (Site(Owner.USER, "__main__", "train.py", 1, "main"), leaf)
    samples = [Sample(at, at, 1, stack, "forward", is_device_idle=True) for at in range(10)]
    totals = SampleTotals(100)
    totals.add(Step([("forward", 0)], 10, device=object()), Work(10), samples, (), {})
    taken = totals.take()
    assert any(line.activity is Activity.LAUNCHING for line in taken.lines) != is_busy
    assert account.of([taken], []).device_idle == pytest.approx(0 if is_busy else 1)


@pytest.mark.parametrize(
    ("below", "activity"),
    [
        (["torch.cuda.streams:Stream.wait_stream"], Activity.STREAM),
        (["torch.distributed.fsdp._fully_shard:unshard", "torch.cuda.streams:Stream.wait_stream"], Activity.SHARDS),
        (["torch.distributed.distributed_c10d:all_reduce"], Activity.COLLECTIVE),
    ],
)
def test_scripts_wait_for_a_stream_is_not_a_collective(below, activity):
    sites = [Site(Owner.TORCH, module, "torch.py", 1, name) for module, name in (each.split(":") for each in below)]
    stack = (Site(Owner.USER, "__main__", "train.py", 1, "main"), *sites)
    totals = SampleTotals(100)
    totals.add(Step([("forward", 0)], 10, device=object()), Work(5, wait=5), (), (), {stack: 5})
    assert [line.activity for line in totals.take().lines] == [activity]


@pytest.mark.parametrize("where", ["training", "thread", "fork", "capture"])
def test_only_the_training_thread_records_an_event_and_never_in_a_capture(monkeypatch, where):
    events = []
    devices = SimpleNamespace(
        has_streams=lambda _: True,
        is_capturing=lambda _: where == "capture",
        record_event=lambda device, **_: events.append(device),
    )
    monkeypatch.setattr(collector_pauses, "devices", devices)
    pauses = collector_pauses.CollectorPauses()
    pauses.follow(torch.device("cpu"))
    if where == "fork":
        monkeypatch.setattr(collector_pauses, "os", SimpleNamespace(getpid=lambda: 0))
    if where == "thread":
        thread = threading.Thread(target=pauses.record, args=("start", {"generation": 2}))
        thread.start()
        thread.join()
    else:
        pauses.record("start", {"generation": 2})
    assert len(events) == (where == "training")


FOREIGN_WAITS = """
import threading, torch
from paceline.diagnosis.probe.collective_waits import CollectiveWaits
from paceline.diagnosis.probe.injected_delay import InjectedDelay
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.wait_time import Waiting
device, clock, side = torch.device("sim"), PhaseClock(), torch.sim.Stream()
with torch.sim.stream(side):  # As Lightning constructs DDP.
    waits = CollectiveWaits(clock, Waiting(PhaseHooks(torch.nn.Module(), device, clock, InjectedDelay(""))), device)
waits.step_ended()
def wait():
    torch.sim.current_stream().wait_event(side.record_event())
    print(len(clock.end_step().device.waits))
wait()
threading.Thread(target=wait).start()
"""


@pytest.mark.slow
def test_only_the_training_threads_current_stream_has_waits_on_a_device():
    variables = os.environ | simulated_device.variables()
    assert subprocess.check_output([sys.executable, "-c", FOREIGN_WAITS], env=variables).split() == [b"1", b"0"]
