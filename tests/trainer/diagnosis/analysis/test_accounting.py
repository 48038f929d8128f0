"""Accounting of steps, updates and time when workers do not all wait for each other."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.diagnosis.analysis.training_statistics import COPIED_AT_ONCE
from paceline.diagnosis.analysis.worker_statistics import RecentSteps, new_workers
from paceline.training.backends.parameter_server.server.round_calls import RoundCalls
from paceline.training.control.worker_lines import WorkerLines
from paceline_core.diagnosis.goodput import Loss
from paceline_core.lifecycle.launch import Role
from paceline_core.spec import Level
from paceline_core.updates.events import Apply, Postpone, Pushed
from tests.support.inprocess import launch
from tests.support.trainer.messages import control_plane, reported_step


def test_update_counts_each_worker_at_most_once() -> None:
    merged: list[int] = []
    calls = RoundCalls(WorkerLines(), 0.0, lambda _: None, merged.append)
    calls.follow([Postpone(2, 0, 1, 1, 1)])  # worker 2 was late, and brings a step more when it is called
    calls.follow([Apply(2, tuple(Pushed(worker, 0, 2, 1, 1) for worker in range(3)), 1.0)])
    assert merged == [3]


def test_nonfinite_step_counts_as_a_step() -> None:
    """Unlike a stale step, its batch is not repeated."""
    worker = new_workers(1)[0]
    rows = [reported_step(step=n, accepted=n > 3, reason="" if n > 3 else "nonfinite") for n in range(1, 101)]
    worker.report(rows, {}, repeats=True)
    assert worker.step == 100


@pytest.mark.parametrize("strategy", ["StaleSynchronous", "LocalSteps"])
def test_waiting_for_a_straggler_is_not_productive(strategy: str) -> None:
    """With default settings, both strategies make the typical worker wait for the slowest."""
    server_launch = launch(Role.SERVER, strategy=strategy, workers=4)
    status = control_plane(server_launch).statistics
    for worker in range(4):
        waits = 0.0 if worker == 3 else 0.9  # of a step of a second
        times = {"phases": {"forward": 1 - waits, "wait": waits}, "wall": 1.0, "latency": waits}
        status.report(worker, [reported_step(step=step, **times) for step in range(1, 31)], {})
    assert status._time.shares(10.0, absent=0.0).get(Loss.STRAGGLER, 0.0) > 0.8


def test_computing_status_does_not_block_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    workers = 2 * COPIED_AT_ONCE + 1
    status = control_plane(launch(Role.SERVER, workers=workers), Level.STANDARD).statistics
    recorded = []
    with ThreadPoolExecutor(1) as other:

        def update(_: RecentSteps) -> None:
            recorded.append(other.submit(status.applied, len(recorded) + 1, {0: 0}, None).result(timeout=60))

        monkeypatch.setattr(RecentSteps, "wall", update)
        found = status.status().to_json()
    assert [entry["worker"] for entry in found["workers"]] == list(range(workers))
    assert (found["version"], found["workers"][0]["applied"], status.version) == (0, 0, workers)
