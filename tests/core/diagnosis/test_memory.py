"""Steady growth of memory is announced in time, and nothing else is."""

import math
import random
from collections.abc import Callable, Iterator

import pytest

from paceline_core.diagnosis.memory import Growth, MemoryReading, MemoryStatus, Trend
from paceline_core.failures.crashes import Crash, details
from paceline_core.failures.states import ProcessEnd

ROOM = 10e9
Shape = Callable[[float], float]  # The used share of the room, by the share of the run's time.
LEAKS: dict[str, Shape] = {
    "linear": lambda x: x,
    "each epoch": lambda x: int(x * 50) / 50,
    "slowing": lambda x: 1.6 * (1 - math.exp(-x)),
    "with evaluations": lambda x: x + 0.2 * (x * 20 % 1 < 0.2),
    "after a peak": lambda x: 0.9 if x < 0.01 else x,
}
HEALTHY: dict[str, Shape] = {
    "level": lambda _: 0.95,
    "cache": lambda x: min(x, 0.25),
    "warm-up": lambda x: 0.6 * (1 - math.exp(-10 * x)),
    "one jump": lambda x: 0.8 * (x > 0.3),
    "epochs": lambda x: 0.25 * (x * 8 % 1),
    "varying lengths": lambda x: 0.9 * random.Random(x).random(),
}


def follow(shape: Shape, readings: int = 400, period: float = 2, sharers: int = 1) -> Iterator[tuple[float, Trend]]:
    trend = Trend("process")
    for number in range(readings):
        used = ROOM * shape(number / readings)
        trend.add(MemoryReading(number * period, number, int(2e9 + used / sharers), max(0, int(ROOM - used))))
        yield number / readings, trend


def warnings(run: Iterator[tuple[float, Trend]]) -> dict[float, Growth]:
    return {at: trend.growth for at, trend in run if trend.growth and trend.growth.is_urgent}


@pytest.mark.parametrize("name", LEAKS)
def test_leak_warning_starts_before_half_of_the_time_to_the_kill(name: str) -> None:
    assert {number / 400 for number in range(190, 400)} <= warnings(follow(LEAKS[name])).keys()


@pytest.mark.parametrize(("readings", "period", "sharers"), [(20, 0.5, 1), (400, 2, 8), (20_000, 30, 1)])
def test_rate_and_time_left_are_right_from_seconds_to_days(readings: int, period: float, sharers: int) -> None:
    at, growth = min(warnings(follow(LEAKS["linear"], readings, period, sharers)).items())
    assert at < 0.4
    assert growth.bytes_a_second == pytest.approx(ROOM / sharers / readings / period, rel=0.01)
    assert growth.seconds_left == pytest.approx((1 - at) * readings * period, rel=0.1)


def test_leak_is_steady_although_the_speed_varies() -> None:
    trend = Trend("process")
    for seconds, step in enumerate([1, 2, 3, 4, 14, 24, 34, 35]):
        trend.add(MemoryReading(seconds, step, step * 10**8, (100 - step) * 10**8))
    assert trend.growth is not None
    assert trend.growth.is_urgent


@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_memory_gets_no_warning(name: str) -> None:
    assert not warnings(follow(HEALTHY[name]))


@pytest.mark.parametrize(
    ("shape", "readings", "text"),
    [
        (LEAKS["linear"], 400, "grew steadily by 12.5 MB/s; look for tensors"),
        (lambda x: x / 10, 10, "although the known limit was still 3 min away"),
        (HEALTHY["cache"], 400, "more memory"),
        (lambda x: x / 100, 400, "more memory"),
        (HEALTHY["level"], 5, "not known"),
        (lambda x: int(x * 3) / 3, 400, "not known"),
        (lambda x: int(x * 3) / 20, 400, "not known"),  # Uneven growth, far from the known limit.
    ],
)
def test_more_memory_is_advised_for_a_peak_but_not_for_a_leak(shape: Shape, readings: int, text: str) -> None:
    *_, (_, trend) = follow(shape, readings)
    status = MemoryStatus(is_level=trend.is_level, growth=(trend.growth,) if trend.growth else ())
    on_host, on_device = ProcessEnd(lacked="host"), ProcessEnd(lacked="device")
    assert text in details(Crash(on_host, status))
    assert ("more memory" in details(Crash(on_host, status))) == (text == "more memory")
    assert details(Crash(on_device, status)) == details(Crash(on_device))
