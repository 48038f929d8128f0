"""The values that a script reports or that its framework logs, such as an evaluation's loss, and their curves. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Optional, TypeVar

MAX_NAMES = 100  # In one run.
NAME_LENGTH = 100
MAX_POINTS = 1600  # Of all curves together, because each piece of a record repeats them.
CURVE_POINTS = 200
EVALUATION_WORDS = {"eval", "val", "valid", "validation", "dev"}
# The steps and values of each name, oldest first. None stands for a value that was not finite.
ReportedCurves = dict[str, list[tuple[int, Optional[float]]]]
T = TypeVar("T")


@lru_cache(maxsize=4 * MAX_NAMES)
def importance(name: str) -> tuple[bool, bool, int]:
    """Return a key that sorts the evaluation's loss first, and then the other results of an evaluation."""
    words = re.split(r"[\W_]+", name.lower())
    is_loss = "loss" in words and "step" not in words  # Lightning's `val_loss_step` is that of one batch.
    return EVALUATION_WORDS.isdisjoint(words), not is_loss, len(words) * is_loss


def ordered(values: Mapping[str, T]) -> dict[str, T]:
    """Return the values with the most important first."""
    return {name: values[name] for name in sorted(values, key=importance)}


def evaluation_loss(values: Mapping[str, object]) -> str | None:
    """Return the name of the evaluation's loss, such as `eval_loss` or `loss/val`, or None if there is none."""
    return next((name for name in ordered(values) if not any(importance(name)[:2])), None)


def continued(curves: ReportedCurves, later: Mapping[str, Sequence[tuple[int, float | None]]]) -> ReportedCurves:
    """Return the curves with later points, which replace those of repeated steps.

    A long curve is thinned evenly, and keeps its first and its last point.
    """
    merged = dict(curves)
    for name, points in later.items():
        if points and (name in merged or len(merged) < MAX_NAMES):
            merged[name] = [*(each for each in merged.get(name, ()) if each[0] < points[0][0]), *points]
    most = min(CURVE_POINTS, MAX_POINTS // max(1, len(merged)))
    return {name: _thinned(points, most) for name, points in ordered(merged).items()}


def latest(curves: ReportedCurves) -> dict[str, float | None]:
    """Return the last value of each curve."""
    return {name: points[-1][1] for name, points in curves.items() if points}


def _thinned(points: list[tuple[int, float | None]], most: int) -> list[tuple[int, float | None]]:
    if len(points) <= most:
        return points
    width = 1 + 2 * abs(points[-1][0] - points[0][0]) // most  # This leaves room for the next points.
    return [points[0], *{step // width: (step, value) for step, value in points[1:]}.values()]
