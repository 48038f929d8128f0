"""Queue the values that a script reports or that its framework logs. Anything but a number is dropped."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Mapping
from typing import Any

import torch

from paceline.base._torch.device import Readback
from paceline.base.json_text import Number
from paceline.diagnosis.records.reported_step import ReportedPoints
from paceline_core.diagnosis.reported import MAX_NAMES, NAME_LENGTH, importance, ordered

QUEUED_POINTS = 8  # Of each name in one report. A further value replaces the last.
# Frameworks log these names, but Paceline measures the same, or they say nothing about the model.
BOOKKEEPING = re.compile(r"loss|learning_rate|epoch|step|total_flos|.*_(runtime|per_second|preparation_time)")
SHOWN = 3  # Names per warning.
MAX_WARNINGS = 10
PLAIN = {torch.float32, torch.float64, torch.int64}  # The dtypes that nearly every script reports.
TOO_MANY = f"exceeds the limit of {MAX_NAMES} names"
log = logging.getLogger("paceline")


class ReportedValues:
    """A queue of the values that a script reports, which remembers the names that it has seen or warned about.

    Any of the script's threads may report.
    """

    def __init__(self) -> None:
        self._known: set[str] = set()
        self._wrong: set[str] = set()
        self._warnings = 0
        self._queued: dict[str, dict[int, Any]] = {}  # By name and step.
        self._lock = threading.Lock()

    def add(self, values: Mapping[str, Any], step: int) -> None:
        """Queue values that `checked` has returned, which belong to this step."""
        with self._lock:
            for name, value in values.items():
                points = self._queued.setdefault(name, {})
                if len(points) >= QUEUED_POINTS:
                    points.popitem()
                points[step] = value

    def add_logged(self, values: Mapping[Any, Any], step: int) -> None:
        """Queue the numbers that a framework logs, without a warning about the rest.

        Half of the names are reserved for an evaluation's results, which usually come after the others.
        """
        named = {name: each for name, each in values.items() if isinstance(name, str)}
        for name, value in ordered(named).items():
            room = MAX_NAMES // 2 if importance(name)[0] else MAX_NAMES
            fits = name in self._known or (len(self._known) < room and not self._name_problem(name))
            if fits and not BOOKKEEPING.fullmatch(name) and not (found := _number(value))[1]:
                self._known.add(name)
                self.add({name: found[0]}, step)

    def take(self) -> ReportedPoints:
        """Remove and return the queued values. This waits for their device."""
        with self._lock:
            queued = self._queued
            self._queued = {}
        return {name: [(step, Number(each)) for step, each in points.items()] for name, points in queued.items()}

    def checked(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the valid values as numbers, or as readbacks from their device, which avoid a wait."""
        found: dict[str, Any] = {}
        wrong: dict[str, str] = {}
        with self._lock:
            for name, value in values.items():
                number, problem = _number(value)
                if name not in self._known:
                    problem = self._name_problem(name) or problem
                if problem:
                    wrong[name] = problem
                else:
                    self._known.add(name)
                    found[name] = number
            if wrong:
                self._warn_once(wrong)
        return found

    def _warn_once(self, wrong: Mapping[str, str]) -> None:
        more = self._warnings < MAX_WARNINGS
        new = {name: problem for name, problem in wrong.items() if more and not {name, problem} & self._wrong}
        self._wrong.update(TOO_MANY if problem == TOO_MANY else name for name, problem in new.items())
        if new:
            self._warnings += 1
            _warn(new)

    def _name_problem(self, name: str) -> str:
        if not name or not name.isprintable() or len(name) > NAME_LENGTH:
            return f"has a name that is not 1 to {NAME_LENGTH} printable characters"
        if len(self._known) >= MAX_NAMES:
            return TOO_MANY
        return ""


def as_number(value: Any) -> float | None:
    """Return a reported value as a number, or None if it is ignored. This waits for its device."""
    number, problem = _number(value)
    return None if problem else float(number.wait() if isinstance(number, Readback) else number)


def _number(value: Any) -> tuple[Any, str]:
    """Return the value as a number or a readback from a device, and the problem with it, if any."""
    if isinstance(value, torch.Tensor):
        return _from_tensor(value)
    kind = type(value).__qualname__
    if value is None or isinstance(value, (str, bytes, bytearray)):
        return None, "is None" if value is None else f"is a {kind}"
    if getattr(value, "size", 1) != 1:
        return None, f"is a {kind} of {value.size} elements"
    try:
        item = value.item() if hasattr(value, "item") else value  # A NumPy array.
        return float(item), ""
    except Exception as error:  # It may be any object, and reporting must never fail the training.
        return None, f"is a {kind} ({error})"


def _from_tensor(value: torch.Tensor) -> tuple[Any, str]:
    if value.numel() != 1:
        return None, f"is a tensor of {value.numel()} elements"
    placements = () if type(value) is torch.Tensor else getattr(value, "placements", ())
    if placements and not all(placement.is_replicate() for placement in placements):
        return None, "is a DTensor of which this worker has only a part (call its full_tensor() on all workers)"
    if value.is_cpu and value.dtype in PLAIN and value.layout is torch.strided:
        return float(value.item()), ""
    if value.is_complex() or value.is_meta or value.layout is not torch.strided or value.is_quantized:
        return None, f"is a tensor of {value.dtype}, {value.layout}, on {value.device}"
    return (float(value.item()) if value.is_cpu else Readback(value)), ""


def _warn(wrong: Mapping[str, str]) -> None:
    problems = ", ".join(f"{name[:NAME_LENGTH]!r} {problem}" for name, problem in list(wrong.items())[:SHOWN])
    more = f", and {len(wrong) - SHOWN} more" if len(wrong) > SHOWN else ""
    log.warning("paceline.report() takes numbers and tensors with one element; ignored: %s%s", problems, more)
