"""Pure functions that build chart axes with round ticks and a unit that fits the values."""

import math
from collections.abc import Callable
from dataclasses import dataclass

TIME_UNITS = ((1e-6, "µs"), (1e-3, "ms"), (1.0, "s"), (60.0, "min"), (3600.0, "h"))
LEAST = 1e-30  # A smaller range counts as zero.
LOG_FROM = 30.0  # Ratio of maximum to minimum above which an axis is logarithmic.


@dataclass(frozen=True)
class Scale:
    """One axis from `low` to `high`, both in base units. `ticks` holds (value, label) pairs."""

    low: float
    high: float
    ticks: tuple[tuple[float, str], ...]
    logarithmic: bool = False

    def place(self, value: float) -> float:
        """Return a value's position on the axis, clamped to the range 0 to 1."""
        value = min(self.high, max(self.low, value))
        if self.logarithmic:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / ((self.high - self.low) or 1.0)


def linear(high: float, label: Callable[[float], str] = "{:g}".format, ticks: int = 5) -> Scale:
    """Return a linear axis from 0 to a round number that is at least `high`."""
    high = high if high > LEAST else 1.0
    step = _round_step(high / ticks)
    count = max(1, math.ceil(round(high / step, 6)))
    return Scale(0.0, count * step, tuple((i * step, label(round(i * step, 12))) for i in range(count + 1)))


def steps(first: float, last: float) -> Scale:
    """Return a linear axis of whole steps. A margin gives the last one a tooltip."""
    last = max(last, first + 1)
    stride = max(1, _round_step((last - first) / 10))
    marks = range(math.ceil(first / stride), math.floor(last / stride) + 1)
    return Scale(first, last + 0.001 * (last - first), tuple((i * stride, f"{i * stride:,.0f}") for i in marks))


def durations(high: float, ticks: int = 5, exact: bool = False) -> Scale:
    """Return a linear axis of seconds, labelled in a suitable unit. If `exact` is True, it ends at `high`."""
    size, unit = next((u for u in reversed(TIME_UNITS) if high >= u[0] * (ticks if u[0] > 1 else 1)), TIME_UNITS[0])
    scale = linear(high / size, ticks=ticks)
    top = high if exact and high > 0 else scale.high * size
    marks = tuple((value * size, f"{text} {unit}" if value else "0") for value, text in scale.ticks)
    return Scale(0.0, top, tuple(m for m in marks if m[0] <= top * 1.001))


def values(least: float, greatest: float) -> Scale:
    """Return an axis for a metric such as the loss.

    It is logarithmic if the values are positive and far apart. Otherwise it starts at 0, unless some are negative.
    """
    if least > 0 and greatest / least > LOG_FROM:
        low = math.floor(math.log10(least))
        high = math.ceil(math.log10(greatest))
        stride = max(1, (high - low) // 5)
        marks = tuple((10.0**e, _power(e)) for e in range(low, high + 1, stride))
        return Scale(10.0**low, 10.0**high, marks, logarithmic=True)
    if least >= 0:
        return linear(greatest)
    step = _round_step((greatest - least) / 5 or 1.0)
    first = math.floor(least / step)
    last = max(first + 1, math.ceil(greatest / step))
    marks = tuple((i * step, f"{round(i * step, 12):g}") for i in range(first, last + 1))
    return Scale(first * step, last * step, marks)


def _power(exponent: int) -> str:
    return f"{10.0**exponent:g}" if abs(exponent) < 4 else f"1e{exponent}"


def _round_step(least: float) -> float:
    """Return the smallest number that is 1, 2 or 5 times a power of ten and at least `least`."""
    power = 10.0 ** math.floor(math.log10(least))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least * (1 - 1e-9))
