"""Advice on whether another strategy would be faster, from measured step times."""

from collections.abc import Sequence

import pytest

from paceline_core.diagnosis import advice
from paceline_core.modes import MODES
from paceline_core.spec import ParameterServer
from paceline_core.updates.simulation import StepTimes, Throughput

OF_ITS_OWN = {"data": 0.1, "compute": 0.7, "other": 0.1}


def steps(*seconds: float, exchange: float = 0.01) -> dict[int, Sequence[tuple[float, float]]]:
    """Workers that wait for the slowest in each step."""
    return {worker: [(own, max(seconds) - own + exchange)] * 20 for worker, own in enumerate(seconds)}


def compared(times: StepTimes, mode: str) -> dict[str, Throughput]:
    return advice.compared(times, mode, MODES[mode].knobs)


def test_exchange_cost_ignores_local_steps() -> None:
    """Four workers exchange every tenth step, which takes 5 s, and the estimate uses the run's own settings."""
    times = advice.step_times({worker: ([(0.1, 0.0)] * 9 + [(0.1, 5.0)]) * 3 for worker in range(4)})
    assert times is not None
    assert times.exchange == pytest.approx(5)
    knobs = ParameterServer.model_validate({"strategy": "LocalSteps", "localSteps": {"steps": 10}}).knobs(4)
    throughputs = advice.compared(times, "LocalSteps", knobs)
    assert throughputs["Synchronous"].batches == pytest.approx(4 / 5.1, rel=0.05)
    assert throughputs["LocalSteps"].batches == pytest.approx(40 / 6, rel=0.05)


def test_step_is_split_into_own_time_and_exchange_time() -> None:
    own, exchange = advice.split(1.0, OF_ITS_OWN | {"send": 0.03, "wait": 0.05, "receive": 0.02})
    assert (own, exchange) == (pytest.approx(0.9), pytest.approx(0.1))
    assert advice.split(1.0, {"wait": 5.0}) == (0.0, 1.0), "workers are not trusted"


def test_exchange_cost_is_measured_on_the_slowest_worker() -> None:
    times = advice.step_times(steps(0.1, 0.1, 0.5))
    assert times is not None
    assert times.exchange == pytest.approx(0.01)


def test_persistent_straggler_suggests_another_strategy() -> None:
    times = advice.step_times(steps(0.1, 0.1, 0.1, 1.0))
    assert times is not None
    best = advice.best(compared(times, "Synchronous"), "Synchronous")
    assert best is not None
    assert best.strategy != "StaleSynchronous"
    assert best.times == pytest.approx(8, rel=0.1), "three in 0.11 s, and one in 1.01 s, in the place of four"
    assert advice.best(compared(times, "AllReduce"), "AllReduce") == best


def test_no_advice_for_equally_fast_workers() -> None:
    times = advice.step_times(steps(0.1, 0.1, 0.1, exchange=0.001))
    assert times is not None
    assert advice.best(compared(times, "Synchronous"), "Synchronous") is None


def test_no_advice_with_few_steps_or_too_many_workers() -> None:
    assert advice.step_times({}) is None
    assert advice.step_times({0: [(0.1, 0.1)] * 20, 1: [(0.1, 0.1)] * 9}) is None
    assert advice.step_times(steps(*[0.1] * 257)) is None
