"""Validate the step rows that workers report, before they reach the log, the watch page and the totals."""

import math
from collections.abc import Mapping
from typing import Any

from paceline.terminal.text import printable
from paceline.transport.connections import MAX_OPTIMIZER_GROUPS
from paceline.transport.frames import number
from paceline_core.attribution import PHASES

SECONDS = ("time", "latency", "wall")
COUNTS = ("step", "version", "staleness")
COUNT_LIMIT = 1 << 63
REASON_LENGTH = 100  # Characters.


def checked(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a validated row with only the known fields. Raises one of frames.UNREADABLE."""
    loss = row.get("loss")
    phases = row["phases"]
    return {
        **{name: whole(row[name]) for name in COUNTS},
        **{name: _finite(row[name]) for name in SECONDS},
        "phases": {phase: _finite(phases[phase]) for phase in PHASES if phase in phases},
        "loss": None if loss is None else float(number(loss)),
        "accepted": bool(row["accepted"]),
        "reason": printable(str(row["reason"]), REASON_LENGTH),
        **({"inputs": whole(row["inputs"])} if "inputs" in row else {}),
    }


def group(value: Any) -> int:
    """Validate and return an optimizer group's index. Raises ValueError."""
    if whole(value) >= MAX_OPTIMIZER_GROUPS:
        raise ValueError(f"{str(value)[:20]} is not an optimizer group")
    return whole(value)


def whole(value: Any) -> int:
    """Validate and return a non-negative 64-bit integer. Raises ValueError."""
    if type(value) is not int or not 0 <= value < COUNT_LIMIT:
        raise ValueError(f"{str(value)[:20]} is not a count")
    return value


def _finite(value: Any) -> float:
    if isinstance(value, bool) or not math.isfinite(float(value)):
        raise ValueError(f"{str(value)[:20]} is not a finite number")
    return float(value)
