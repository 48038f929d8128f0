"""What is told of steps, of updates and of the time that was spent, where workers do not all wait for each other."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from paceline.backends.parameter_server.server.round_calls import RoundCalls
from paceline.control.worker_lines import WorkerLines
from paceline.telemetry.server.training_statistics import COPIED_AT_ONCE
from paceline.telemetry.server.worker_statistics import RecentSteps, new_workers
from paceline_core.events import Apply, Postpone, Pushed
from paceline_core.goodput import Loss
from paceline_core.launch import Role
from paceline_core.spec import Level
from tests.support.inprocess import launch
from tests.support.trainer.messages import control_plane, reported_step


def test_an_update_merges_no_more_workers_than_there_are() -> None:
    told: list[int] = []
    calls = RoundCalls(WorkerLines(), 0.0, lambda _: None, told.append)
    calls.follow([Postpone(2, 0, 1, 1, 1)])  # worker 2 was late, and brings a step more when it is called
    calls.follow([Apply(2, tuple(Pushed(worker, 0, 2, 1, 1) for worker in range(3)), 1.0)])
    assert told == [3]


def test_a_step_that_was_not_finite_is_a_step() -> None:
    """Its batch does not come again as that of one that was too stale."""
    worker = new_workers(1)[0]
    odd = [reported_step(step=n, accepted=n > 3, reason="" if n > 3 else "nonfinite") for n in range(1, 101)]
    worker.report(odd, {}, repeats=True)
    assert worker.step == 100


@pytest.mark.parametrize("strategy", ["StaleSynchronous", "LocalSteps"])
def test_time_in_which_all_wait_for_a_slow_worker_is_not_productive(strategy: str) -> None:
    """By default both have the typical worker wait for the slowest."""
    asked = launch(Role.SERVER, strategy=strategy, workers=4)
    status = control_plane(asked).statistics
    for worker in range(4):
        waits = 0.0 if worker == 3 else 0.9  # of a step of a second
        times = {"phases": {"forward": 1 - waits, "wait": waits}, "wall": 1.0, "latency": waits}
        status.report(worker, [reported_step(step=step, **times) for step in range(1, 31)], {})
    assert status._time.shares(10.0, absent=0.0).get(Loss.STRAGGLER, 0.0) > 0.8


def test_an_update_is_recorded_while_the_status_is_computed(monkeypatch: pytest.MonkeyPatch) -> None:
    workers = 2 * COPIED_AT_ONCE + 1
    status = control_plane(launch(Role.SERVER, workers=workers), Level.STANDARD).statistics
    recorded = []
    with ThreadPoolExecutor(1) as other:

        def update(_: RecentSteps) -> None:
            recorded.append(other.submit(status.applied, len(recorded) + 1, {0: 0}, None).result(timeout=60))

        monkeypatch.setattr(RecentSteps, "wall", update)
        found = status.to_json()
    assert [entry["worker"] for entry in found["workers"]] == list(range(workers))
    assert (found["version"], found["workers"][0]["applied"], status.version) == (0, 0, workers)
