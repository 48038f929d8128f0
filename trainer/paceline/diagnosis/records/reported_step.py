"""One step as a worker reports it. Every field is validated before it reaches the log, the live page or a total."""

from __future__ import annotations

from dataclasses import field, replace
from itertools import repeat
from typing import Annotated

from paceline.base.json_text import Number
from paceline.base.terminal.text import printable
from paceline_core import lazy_bounds as bounds
from paceline_core.backports import dataclass
from paceline_core.diagnosis.attribution import PHASES
from paceline_core.diagnosis.measurements import Work

REASON_LENGTH = 100  # Characters.
BETWEEN = "between"  # The part of the phase `other` that precedes a step's first forward pass.
LINK = ("encode", "send", "receive")
# Limits that keep the diagnosis's arithmetic finite.
SHORTEST_SECONDS = 1e-9
LONGEST_SECONDS = 1e9
MAX_OPTIMIZERS = 8
ReportedPoints = dict[str, list[tuple[int, Number]]]  # The steps and values of each reported name.


@dataclass(frozen=True, slots=True)
class OptimizerStep:
    """One optimizer's loss and learning rate in one step, as the probe has measured them."""

    number: Annotated[int, bounds.Meta(ge=1, le=MAX_OPTIMIZERS)]  # In the order of the optimizers' first steps.
    loss: Number | None = None  # The sum of the scalars that were backpropagated for it, without a GradScaler's factor.
    learning_rate: bounds.Finite | None = None  # The largest among its parameter groups.


@dataclass(frozen=True, slots=True)
class ReportedStep:
    """One worker's step. Durations are in seconds."""

    step: bounds.LongCount
    version: bounds.LongCount  # The number of updates that the model holds after the step.
    time: bounds.Finite  # When the step ended, as Unix time.
    latency: bounds.Finite  # From the last gradient to the new parameters.
    wall: bounds.Finite
    phases: dict[str, bounds.Finite]
    staleness: bounds.LongCount
    accepted: bool
    reason: str  # Why the gradient was rejected.
    loss: Number | None = None  # As the script has reported it.
    inputs: bounds.LongCount | None = None  # A checksum of the model's inputs, if they were sampled in this step.
    between: bounds.Finite = 0.0
    paused: dict[str, bounds.Finite] = field(default_factory=dict)  # Garbage collection, by phase or BETWEEN.
    samples: bounds.LongCount = 0
    size: bounds.LongCount = 0  # The elements of the model's input tensors.
    server: bounds.Finite = 0.0  # The duration of the latest update on the slowest server.
    is_warm_up: bool = False  # It is one of its process's first steps.
    optimizers: Annotated[tuple[OptimizerStep, ...], bounds.Meta(max_length=MAX_OPTIMIZERS)] = ()
    reports_loss: bool = False  # The script has reported a loss, in this step or an earlier one.
    other_calls: bounds.LongCount = 0  # Calls of models that were not for this step's gradients, as in rollouts.

    def unknown_losses(self) -> list[int]:
        """Return the optimizers that have stepped with a loss that cannot be read, as after a CUDA graph's replay."""
        unknown = (each.number for each in self.optimizers if each.loss is None)
        return [number for number in unknown if number > 1 or not self.reports_loss]

    def losses(self) -> dict[int, Number]:
        """Return the step's losses, by optimizer number. A loss from paceline.report() replaces that of optimizer 1."""
        measured = {each.number: each.loss for each in self.optimizers if each.loss is not None}
        if self.reports_loss:
            measured.pop(1, None)
        return measured if self.loss is None else measured | {1: self.loss}

    def sanitized(self) -> ReportedStep:
        """Return this step with only the known phases, and with a short, printable reason."""
        if not (self.reason or self.paused or self.phases.keys() - PHASES):
            return self
        phases = {phase: self.phases[phase] for phase in PHASES if phase in self.phases}
        paused = {phase: self.paused[phase] for phase in (*PHASES, BETWEEN) if phase in self.paused}
        reason = printable(self.reason, REASON_LENGTH)
        return replace(self, phases=phases, paused=paused, reason=reason)

    def work(self) -> Work:
        """Convert the step's phases to a `Work`, the breakdown that the diagnosis uses.

        Garbage collection counts separately, except during a wait, where it delays nobody.
        """
        phases = self.phases | {BETWEEN: self.between}
        collection = 0.0
        for phase, seconds in self.paused.items():
            if phase != "wait":
                phases[phase] = phases.get(phase, 0.0) - seconds
                collection += seconds
        data = phases.get("data", 0.0)
        between = phases[BETWEEN] + phases.get("checkpoint", 0.0)
        link = sum(map(phases.get, LINK, repeat(0.0)))
        wait = phases.get("wait", 0.0)
        compute = max(SHORTEST_SECONDS, self.wall - data - collection - between - link - wait)
        parts = phases.get("backward", 0.0), phases.get("apply", 0.0)
        values = (compute, data, collection, between, link, wait, self.size, self.server, *parts)
        if min(values) >= 0 and max(values) <= LONGEST_SECONDS:
            return Work(*values)
        return Work(*(min(max(0.0, value), LONGEST_SECONDS) for value in values))
