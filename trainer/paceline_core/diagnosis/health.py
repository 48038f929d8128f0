"""Judge a training's health from what its workers have sampled of their weights. This module is pure.

A warning changes neither the outcome nor the exit code, and every view shows it beside them. Workers never exchange
their samples: each reports its own, and replicas are compared here.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated

from paceline_core import lazy_bounds as bounds
from paceline_core.backports import StrEnum, zip
from paceline_core.diagnosis.missing_gradients import MissingGradients
from paceline_core.reporting import finiteness
from paceline_core.reporting.number_ranges import worker_names

MAX_VALUES = 64  # In one sample of a replica.
MAX_SAMPLES = 16  # In one report.
KEPT_STEPS = 32  # The sampled steps of a model that are kept for the reports of later ranks.
MAX_MODELS = 1000  # A job has one for each DDP model and process group.
MAX_VARIANTS = 8  # Of one sample. Any further ranks count as one more variant.
TOLERANCE = (
    1e-4  # Relative to the larger of two weights, or to their sample's median. Unlike GPUs may round differently.
)
DRIFT_STEPS = 16  # No drift is reported before this step, so that a short period of local SGD shows as one.
SILENT_STEPS = 1000  # Or any number above DRIFT_STEPS, once the script has ended.
MESSAGE_LENGTH = 400
SKIPPED_STEPS = 50  # A GradScaler halves its factor with each, so by then no factor helps.
UNMEASURED_PASSES = 2000  # Without a step. Or any number above DRIFT_STEPS, once the script has ended.
# For a NaN from the forward pass, anomaly detection names a later operation, or none.
FIND_OPERATION = "if that begins in the backward pass, torch.autograd.set_detect_anomaly(True) shows the operation"
ALL_SKIPPED = (
    f"a GradScaler has skipped at least {SKIPPED_STEPS} steps in a row, so the model does not change: the gradients "
    f"are not finite at any scale, and {FIND_OPERATION}"
)
NO_STEP = (
    "the job is not measured, because backward passes run, but no torch.optim optimizer makes a step. Either the "
    "script updates its weights in another way, as Keras does, or it never calls optimizer.step()"
)
DIFFERENT_MODELS = (
    "the workers ended with different weights in %s. Unless that is intended, as in a pipeline, they trained "
    "separately: wrap each model in DistributedDataParallel, or all-reduce its gradients"
)
UNUSED_GPUS = (
    "One process uses {used} of {visible} GPUs; start one for each GPU, as with torchrun."  # A note, not a warning.
)


class HealthReason(StrEnum):
    """A kind of health warning. The value is used as a condition's reason and as a metric's label."""

    LOSS_NOT_FINITE = "LossNotFinite"
    WEIGHTS_NOT_FINITE = "WeightsNotFinite"
    REPLICAS_DIFFER = "ReplicasDiffer"
    NO_COMMUNICATION = "NoCommunication"
    SAME_BATCHES = "SameBatches"
    NO_GRADIENTS = "NoGradients"
    STEPS_SKIPPED = "StepsSkipped"
    LEARNING_RATE_ZERO = "LearningRateZero"
    LOSS_DIVERGES = "LossDiverges"
    LOSS_SPIKE = "LossSpike"
    STARTED_OVER = "StartedOver"
    OPTIMIZER_NOT_RESTORED = "OptimizerNotRestored"
    RESUME_DIFFERS = "ResumeDiffers"
    SAVE_ON_POD_DISK = "SaveOnPodDisk"
    PROGRESS_NOT_KEPT = "ProgressNotKept"
    SAVE_TOO_SLOW = "SaveTooSlow"


# These are about work that is lost or at risk, and not about how the model learns.
OF_LOST_WORK = (HealthReason.STARTED_OVER, HealthReason.OPTIMIZER_NOT_RESTORED, HealthReason.RESUME_DIFFERS)
OF_PROGRESS = (*OF_LOST_WORK, HealthReason.SAVE_ON_POD_DISK, HealthReason.PROGRESS_NOT_KEPT, HealthReason.SAVE_TOO_SLOW)


class Unexchanged(StrEnum):
    """A reason why DDP did not exchange a step's gradients."""

    NO_SYNC = "no_sync"
    MODULE = "module"


# The explanation of a drift, by the reason that was measured, if any.
DRIFT_CAUSES = {
    Unexchanged.NO_SYNC: "the last forward pass before a step ran under no_sync(), so its gradients were not "
    "exchanged; leave no_sync() for the last micro-batch",
    Unexchanged.MODULE: "the script calls its .module, so gradients are not exchanged; call the DDP model itself",
    "": "either gradients are not exchanged, or the ranks change them or the weights in different ways; compare a "
    "parameter's .grad across the ranks before the step",
}


@dataclass(frozen=True)
class HealthWarning:
    """A warning that a training is not learning properly, is not training together, or does not keep its work."""

    reason: bounds.Text  # A HealthReason, unless a newer trainer reported it.
    message: str


@dataclass(frozen=True)
class ReplicaSample:
    """Some weights of a DDP model after a step. All ranks of its group sample the same ones at the same steps."""

    model: bounds.Text  # The same on those ranks, and on no others.
    name: bounds.Text
    step: bounds.LongCount
    values: Annotated[tuple[bounds.Finite, ...], bounds.Meta(max_length=MAX_VALUES)]
    unexchanged: bounds.Text = ""  # An `Unexchanged` that applied to one of its steps so far.


@dataclass(frozen=True)
class WeightChecks:
    """One worker's report of the checks on its weights, gradients and steps."""

    finite_step: bounds.LongCount = 0  # The latest step after which they were seen to be finite.
    not_finite_step: bounds.LongCount | None = None  # The first step after that at which they were not.
    not_finite_name: bounds.Text = ""
    replicas: Annotated[tuple[ReplicaSample, ...], bounds.Meta(max_length=MAX_SAMPLES)] = ()  # Since its last report.
    has_local_steps: bool = False  # The script lets its replicas differ.
    silent_steps: bounds.LongCount = 0  # Its steps, if it has other ranks and has never communicated with them.
    different_part: bounds.Text = ""  # A part of its final model that differs from another worker's.
    has_ended: bool = False
    has_stepped: bool = True
    missing_gradients: MissingGradients | None = None
    passes_without_step: bounds.LongCount = 0  # Its latest backward passes.
    skipped_steps: bounds.LongCount = 0  # Its latest, by a GradScaler.


def is_about_unused_gpus(note: str) -> bool:
    """Return True for the note UNUSED_GPUS."""
    return note.startswith(UNUSED_GPUS.partition("{")[0])


def with_reported(found: Sequence[HealthWarning], of_loss: str | None, of_weights: str | None) -> list[HealthWarning]:
    """Return `found` plus warnings with the messages about a non-finite reported loss and final weights.

    Older trainers report these two separately. A reason that `found` already has is not added.
    """
    known = {each.reason for each in found}
    more = {HealthReason.LOSS_NOT_FINITE: of_loss, HealthReason.WEIGHTS_NOT_FINITE: of_weights}
    return [*(HealthWarning(reason, text) for reason, text in more.items() if text and reason not in known), *found]


class Health:
    """A monitor of one job's health, which turns the workers' weight samples into warnings."""

    def __init__(self) -> None:
        self.unmeasured: str | None = None  # Why the job has no steps.
        self._not_finite: dict[int, WeightChecks] = {}
        self._finite_steps: dict[int, int] = {}  # Of the other workers.
        self._missing_gradients: dict[int, MissingGradients] = {}
        self._skipping = set[int]()
        self._silent = set[int]()
        self._models: dict[str, _Replicas] = {}
        self._has_local_steps = False
        self._different_part = ""

    def add(self, worker: int, checks: WeightChecks) -> None:
        """Record a worker's latest checks.

        They replace the earlier ones, because a script may recover, for example by loading a checkpoint.
        """
        for known in (self._not_finite, self._finite_steps, self._missing_gradients):
            known.pop(worker, None)
        if checks.not_finite_step is None:
            self._finite_steps[worker] = checks.finite_step
        else:
            self._not_finite[worker] = checks
        if checks.missing_gradients is not None:
            self._missing_gradients[worker] = checks.missing_gradients
        self._skipping.discard(worker)
        if checks.skipped_steps >= SKIPPED_STEPS:
            self._skipping.add(worker)
        has_passes = checks.passes_without_step >= (DRIFT_STEPS if checks.has_ended else UNMEASURED_PASSES)
        self.unmeasured = NO_STEP if has_passes and not (checks.has_stepped or checks.skipped_steps) else None
        self._silent.discard(worker)
        if checks.silent_steps >= (DRIFT_STEPS if checks.has_ended else SILENT_STEPS):
            self._silent.add(worker)
        self._has_local_steps |= checks.has_local_steps
        self._different_part = self._different_part or checks.different_part
        for sample in checks.replicas:
            if sample.model in self._models or len(self._models) < MAX_MODELS:
                self._models.setdefault(sample.model, _Replicas(sample.name)).add(worker, sample)

    def warnings(self, first_step: int = 0) -> list[HealthWarning]:
        """Return at most one warning for each reason. The workers count their steps after `first_step`."""
        found = []
        if self._not_finite:
            found.append(HealthWarning(HealthReason.WEIGHTS_NOT_FINITE, self._describe_not_finite(first_step)))
        if self._missing_gradients:
            first = min(self._missing_gradients)
            found.append(HealthWarning(HealthReason.NO_GRADIENTS, self._missing_gradients[first].describe(first_step)))
        if self._skipping:
            found.append(HealthWarning(HealthReason.STEPS_SKIPPED, ALL_SKIPPED))
        drifts = (message for model in self._models.values() if (message := model.drift(first_step)))
        if not self._has_local_steps and (drift := next(drifts, None)):
            found.append(HealthWarning(HealthReason.REPLICAS_DIFFER, drift))
        elif self._different_part:
            found.append(HealthWarning(HealthReason.REPLICAS_DIFFER, DIFFERENT_MODELS % self._different_part))
        elif self._silent:
            names = worker_names(sorted(self._silent))
            cure = "unless that is intended, wrap the model in DistributedDataParallel, or all-reduce its gradients"
            problem = f"{names} never exchanged gradients with another worker, so each trains its own model"
            found.append(HealthWarning(HealthReason.NO_COMMUNICATION, f"{problem}; {cure}"))
        return found

    def _describe_not_finite(self, first_step: int) -> str:
        """Return the message about non-finite weights.

        It names workers only if another worker's weights were still finite at that step, because each worker samples at
        different times.
        """
        first = min(self._not_finite.values(), key=lambda checks: checks.not_finite_step or 0)
        last = first.not_finite_step or 0
        is_local = any(step >= last for step in self._finite_steps.values()) and last > 0
        where = f" on {worker_names(sorted(self._not_finite))}" if is_local else ""
        since = _since(min(checks.finite_step for checks in self._not_finite.values()), last, first_step)
        advice = FIND_OPERATION if last else "check how it is initialized, and any checkpoint that the script loads"
        return f"{finiteness.of_weights(first.not_finite_name)}{where}, {since}; {advice}"


@dataclass
class _Comparison:
    """The ranks that have reported one sample, grouped by their values."""

    variants: list[tuple[Sequence[float], list[int]]] = field(default_factory=list)
    is_exact: bool = True

    def add(self, worker: int, values: Sequence[float]) -> None:
        self.is_exact = self.is_exact and (not self.variants or self.variants[0][0] == values)
        same = next((ranks for known, ranks in self.variants if _are_close(known, values)), None)
        if same is None and len(self.variants) < MAX_VARIANTS:
            self.variants.append((values, [worker]))
        else:
            (self.variants[-1][1] if same is None else same).append(worker)

    @property
    def ranks(self) -> int:
        return sum(len(ranks) for _, ranks in self.variants)

    def describe(self) -> str:
        """Return a clause that names the ranks whose weights differ from the majority's, or all if there is none."""
        *others, largest = sorted((ranks for _, ranks in self.variants), key=len)
        odd = sorted(rank for ranks in others for rank in ranks)
        if len(odd) < len(largest) and len(self.variants) < MAX_VARIANTS:
            return f"the weights of {worker_names(odd)} have drifted apart from the others'"
        return f"the weights of {worker_names(sorted([*odd, *largest]))} have drifted apart"


class _Replicas:
    """The comparisons of one model's replicas."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._steps: dict[int, _Comparison] = {}
        self._equal_step = 0  # The latest step before the first difference.
        self._unequal_step: int | None = None
        self._drifted: tuple[int, _Comparison] | None = None  # The latest step with a difference above the tolerance.
        self._unexchanged = ""
        self._is_averaged = False  # They became equal again, so the script averages them itself.

    def add(self, worker: int, sample: ReplicaSample) -> None:
        step = sample.step
        self._unexchanged = sample.unexchanged if sample.unexchanged in tuple(Unexchanged) else self._unexchanged
        comparison = self._steps.setdefault(step, _Comparison())
        comparison.add(worker, sample.values)
        if len(self._steps) > KEPT_STEPS:
            del self._steps[min(self._steps)]
        if not comparison.is_exact:
            self._unequal_step = min(step, self._unequal_step or step)
            if self._equal_step >= self._unequal_step:  # Only the ranks that reported first were equal.
                earlier = (each for each, known in self._steps.items() if known.is_exact and each < step)
                self._equal_step = max(earlier, default=0)
        elif comparison.ranks > 1 and step < (self._unequal_step or math.inf):
            self._equal_step = max(self._equal_step, step)
        drifted_step, drifted = self._drifted or (0, comparison)
        if len(comparison.variants) > 1 and step >= drifted_step:
            self._drifted = step, comparison
        elif self._drifted and step > drifted_step and comparison.ranks >= drifted.ranks:
            self._is_averaged = True

    def drift(self, first_step: int) -> str | None:
        """Return the message if the replicas have drifted apart."""
        if self._drifted is None or self._drifted[0] < DRIFT_STEPS or self._is_averaged:
            return None
        since = _since(self._equal_step, self._unequal_step or 0, first_step)
        cause = DRIFT_CAUSES[self._unexchanged]
        return f"{self._drifted[1].describe()} {since}, in the DDP model {self._name}: {cause}"


def _are_close(first: Sequence[float], second: Sequence[float]) -> bool:
    if len(first) != len(second):
        return False
    typical = sorted(map(abs, first))[len(first) // 2] if first else 0.0
    pairs = zip(first, second, strict=True)
    return all(math.isclose(one, other, rel_tol=TOLERANCE, abs_tol=TOLERANCE * typical) for one, other in pairs)


def _since(good_step: int, bad_step: int, first_step: int) -> str:
    """Return a phrase for when a problem began, given the last step without it and the first step with it."""
    if bad_step == 0:
        return "since before the first step"
    if bad_step <= good_step + 1:
        return f"since step {first_step + bad_step:,}"
    return f"since a step between {first_step + good_step + 1:,} and {first_step + bad_step:,}"
