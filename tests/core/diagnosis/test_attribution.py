"""Arrival lags, their window, and workers that stand out."""

import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from paceline_core.diagnosis.attribution import (
    MAX_ROUNDS,
    MIN_ROUNDS,
    WINDOW_SECONDS,
    Lags,
    by_arrival,
    by_wait,
    outstanding,
    own_seconds,
)


def rounds(
    lags: Lags, arrivals: dict[int, float], count: int = MIN_ROUNDS, period: float = 1.0, start: float = 0.0
) -> float:
    """Add `count` identical rounds, and return the time of the last."""
    for number in range(1, count + 1):
        at = start + number * period
        shifted = {w: at - max(arrivals.values()) + t for w, t in arrivals.items()}
        lags.add(by_arrival(shifted, at - period, at))
    return start + count * period


def test_lag_is_summed_from_the_median_arrival() -> None:
    lags = Lags()
    rounds(lags, {0: 0.0, 1: 0.1, 2: 0.2, 3: 0.6})
    assert lags.recent.lag[3] / MIN_ROUNDS == pytest.approx(0.45)
    assert lags.recent.last[3] == MIN_ROUNDS


def test_old_rounds_leave_the_window_but_not_the_total() -> None:
    lags = Lags()
    end = rounds(lags, {0: 0.0, 1: 0.0, 2: 0.9}, 100, period=1.0)
    rounds(lags, {0: 0.0, 1: 0.0, 2: 0.0}, int(WINDOW_SECONDS) + 2, period=1.0, start=end)
    assert lags.whole.lag[2] == pytest.approx(90)
    assert lags.recent.lag[2] == pytest.approx(0, abs=1e-6)


@given(st.lists(st.tuples(st.lists(st.floats(0, 5), min_size=3, max_size=3), st.floats(0.01, 30)), max_size=80))
def test_window_is_the_sum_of_its_rounds(given_rounds: list[tuple[list[float], float]]) -> None:
    lags, at, kept = Lags(), 0.0, []
    for times, seconds in given_rounds:
        at += seconds
        each = by_arrival(dict(enumerate(times)), at - seconds, at)
        lags.add(each)
        kept.append(each)
        while len(kept) > MAX_ROUNDS or (len(kept) > MIN_ROUNDS and kept[0].at < at - WINDOW_SECONDS):
            kept.pop(0)
    assert lags.recent.rounds == len(kept)
    assert lags.whole.rounds == len(given_rounds)
    for worker in range(3):
        assert lags.recent.lag[worker] == pytest.approx(sum(r.lags[worker] for r in kept), abs=1e-6)
        assert lags.recent.last[worker] == sum(r.last == worker for r in kept)
    assert lags.recent.seconds == pytest.approx(sum(r.seconds for r in kept), abs=1e-6)


@given(st.dictionaries(st.integers(0, 20), st.floats(0, 10), min_size=2))
def test_lags_are_measured_from_the_median(times: dict[int, float]) -> None:
    median = statistics.median(times.values())
    arrived, waited = by_arrival(times, 0.0, 10.0), by_wait(times, 10.0, 10.0)
    assert arrived.lags == {w: max(0.0, t - median) for w, t in times.items()}
    assert waited.lags == {w: max(0.0, median - t) for w, t in times.items()}
    assert times[arrived.last] == max(times.values())
    assert times[waited.last] == min(times.values())
    assert min(arrived.waited, waited.waited) >= 0
    assert arrived.spread == pytest.approx(waited.spread)


USUAL = {"data": 0.01, "forward": 0.1, "backward": 0.2, "encode": 0.001, "send": 0.01, "wait": 0.1, "receive": 0.02}


def test_own_time_excludes_waiting_and_receiving() -> None:
    assert own_seconds(USUAL) == pytest.approx(sum(USUAL.values()) - 0.12)


@given(st.lists(st.one_of(st.none(), st.floats(0, 100)), max_size=12), st.floats(0, 5))
def test_outliers_are_compared_to_the_median_of_others(values: list[float | None], least: float) -> None:
    expected = set()
    for worker, value in enumerate(values):
        others = [v for w, v in enumerate(values) if w != worker and v is not None]
        if value is not None and others:
            usual = statistics.median(others)
            if value > 1.25 * usual and value - usual > least:
                expected.add(worker)
    assert outstanding(dict(enumerate(values)), least) == expected
