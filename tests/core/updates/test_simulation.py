"""Simulated strategy throughput, in cases that can be calculated by hand."""

import pytest

from paceline_core.spec import ParameterServer
from paceline_core.strategies import STRATEGIES
from paceline_core.updates.simulation import StepTimes, Throughput, throughput

SLOW = StepTimes({0: [1.0], 1: [1.0], 2: [1.0], 3: [10.0]}, 0.0)


def of(strategy: str, times: StepTimes, **settings: object) -> Throughput:
    field = STRATEGIES[strategy].member
    server = ParameterServer.model_validate({"strategy": strategy} | ({field: settings} if settings else {}))
    return throughput(server.knobs(len(times.own)), times)


@pytest.mark.parametrize(
    ("strategy", "batches"),
    [
        ("Synchronous", 0.4),  # four in ten seconds
        ("BackupWorkers", 3.0),  # the slow one's are always too late
        ("StaleSynchronous", 0.4),
        ("Asynchronous", 3.0),  # a staleness of 30, and 8 are allowed
        ("DelayAdaptive", 3.1),
        ("LocalSteps", 0.4),  # all are waited for
    ],
)
def test_throughput_with_one_slow_worker(strategy: str, batches: float) -> None:
    assert of(strategy, SLOW).batches == pytest.approx(batches, rel=0.06)


def test_local_steps_quorum_does_not_wait_for_stragglers() -> None:
    result = of("LocalSteps", SLOW, steps=20, quorum=3)
    assert result.batches == pytest.approx(3.1, rel=0.06)
    assert result.updates == pytest.approx(0.05, rel=0.1)


def test_jitter_slows_synchronous_but_not_stale_synchronous() -> None:
    turns = {worker: [4.0 if step % 4 == worker else 1.0 for step in range(4)] for worker in range(4)}
    times = StepTimes(turns, 0.0)
    assert of("Synchronous", times).batches == pytest.approx(1.0, rel=0.06)
    assert of("StaleSynchronous", times).batches == pytest.approx(4 / 1.75, rel=0.06)


def test_exchange_time_is_paid_once_per_round() -> None:
    times = StepTimes({0: [1.0], 1: [1.0]}, 1.0)
    assert of("Synchronous", times).batches == pytest.approx(1.0, rel=0.05)
    assert of("LocalSteps", times, steps=10).batches == pytest.approx(2 * 10 / 11, rel=0.1)
