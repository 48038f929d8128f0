"""The account of a training that has waited for a replacement, or has restarted."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from paceline.diagnosis.analysis import training_statistics
from paceline.diagnosis.reports.account_text import headline
from paceline_core.diagnosis.account import Account
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.samples import Samples
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import TrainingSpec
from paceline_core.status import GoodputStatus
from tests.support.inprocess import launch
from tests.support.trainer.messages import control_plane, reported_step

STEP_SECONDS = 1.0
WAIT_SECONDS = 60.0
STEPS = 30
INTERRUPTED = 20  # The step in which the others wait for the replacement of worker 1.


def row_of(worker, step):
    wait = WAIT_SECONDS if step == INTERRUPTED and worker != 1 else 0.0
    is_warm_up = step <= 2 or (worker == 1 and step in (INTERRUPTED, INTERRUPTED + 1))
    phases = {"forward": STEP_SECONDS, "wait": wait}
    return reported_step(step=step, wall=STEP_SECONDS + wait, phases=phases, is_warm_up=is_warm_up)


def statistics_of(is_ring, workers):
    server = launch(Role.SERVER, workers=workers)
    if is_ring:
        template = {"spec": {"containers": [{"name": "trainer", "command": ["x"]}]}}
        spec = {"topology": "AllReduce", "workers": {"replicas": workers, "template": template}}
        server = replace(server, role=Role.COORDINATOR, spec=TrainingSpec.model_validate(spec))
    return control_plane(server).statistics


@pytest.mark.parametrize("samples_after", [1, 6], ids=["samples-with-each-step", "late-samples"])
@pytest.mark.parametrize(("is_ring", "workers"), [(True, 2), (True, 3), (False, 2)])
def test_wait_for_a_replacement_counts_as_restart_and_not_as_steps(monkeypatch, is_ring, workers, samples_after):
    now = [time.monotonic()]
    clock = SimpleNamespace(monotonic=lambda: now[0], time=time.time, sleep=time.sleep)
    monkeypatch.setattr(training_statistics, "time", clock)
    statistics = statistics_of(is_ring, workers)
    unsent = [Samples()] * workers
    for step in range(1, STEPS + 1):
        if step == INTERRUPTED - is_ring:  # In a ring, the report of an earlier step may follow the replacement's join.
            statistics.worker_replaced()
        now[0] += row_of(0, step).wall
        if not is_ring:
            statistics.applied(step, dict.fromkeys(range(workers), 0), dict.fromkeys(range(workers), now[0]))
        for worker in range(workers):
            row = row_of(worker, step)
            if not row.is_warm_up:
                unsent[worker] = unsent[worker].plus(Samples(1, row.wall, phases=row.work().phases()), 10)
            if step % samples_after == 0:
                statistics.diagnosis.add_samples(worker, unsent[worker])
                unsent[worker] = Samples()
            statistics.report(worker, [row], {}, WorkerFacts())
    status = statistics.status()
    assert status.goodput.lost["restart"] == pytest.approx(WAIT_SECONDS + STEP_SECONDS)
    assert (status.account.steps, status.account.step_seconds) == (STEPS - 2, pytest.approx(STEP_SECONDS))
    assert [worker.phases["wait"] for worker in status.workers] == [0.0] * workers


@pytest.mark.parametrize(
    ("steps", "lost", "text"),
    [
        (60, {"startup": 40.0}, "60 steps of 1.0 s, which cover 60% of the run (startup 40%)"),
        (60, {"startup": 10.0, "restart": 30.0}, "which cover 60% of the run (startup 10%, restart 30%)"),
        (15, {"startup": 10.0, "restart": 30.0}, "cover 15% of the run (startup 10%, restart 30%, earlier steps 45%)"),
    ],
    ids=["one-attempt", "replacement", "full-restart"],
)
def test_headline_gives_the_share_of_the_steps_that_it_counts(steps, lost, text):
    spent = GoodputStatus(seconds=100.0, productive=60.0, lost=lost)
    assert headline(Account(1.0, (), steps - 2), 60, spent).endswith(text)
