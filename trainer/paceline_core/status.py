"""The types of /status and of the final summary. The trainer builds them, and the reports and the operator read them.

Other releases read and write these documents too. So a key must stay, a new field needs a default, unknown keys are
ignored, and states and causes are plain strings.

Pods are not trusted. Decoding checks types, counts and sizes, but a reader must bound each `str` and `float` it shows.
"""

import dataclasses
from functools import cache
from typing import Annotated, Any, ClassVar, Self

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from paceline_core import modes
from paceline_core.bounds import MAX_NAMES, MAX_WORKERS, Count, Number, Ranks
from paceline_core.diagnosis.account import Account
from paceline_core.diagnosis.advice import Advice
from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.findings import Finding
from paceline_core.diagnosis.health import HealthWarning, with_reported
from paceline_core.diagnosis.memory import MemoryStatus
from paceline_core.failures.states import Explanation
from paceline_core.reporting import finiteness, shortfalls

BOUNDED = Meta(max_length=MAX_NAMES)
Findings = Annotated[tuple[Finding, ...], Meta(max_length=50)]  # The most costly first.
Reported = Annotated[dict[str, float | None], BOUNDED]  # The script's values. None stands for a non-finite one.
HealthWarnings = Annotated[tuple[HealthWarning, ...], Meta(max_length=20)]
_fields = cache(msgspec.structs.fields)


class Verdict(Struct, omit_defaults=True):
    """A straggler: a worker that makes the others wait."""

    worker: Count
    lag_share: Number  # Its share of the total lag.
    lag_seconds: Number  # Per round.
    round_seconds: float | None = None
    cost: float | None = None  # The share of the throughput that is lost.
    cause: str | None = None
    since: float | None = None  # Unix time


class GoodputStatus(Struct, kw_only=True):
    """A breakdown of a training's time. `seconds` is the sum of the productive and the lost time."""

    seconds: Number = 0.0
    productive: Number
    lost: Annotated[dict[str, Number], BOUNDED] = field(default_factory=dict)
    # Only the totals of a ledger have the rest. /status covers one start of the script.
    attempts: Count | UnsetType = UNSET
    repeated_steps: Count | UnsetType = UNSET
    may_repeat_more: bool | UnsetType = UNSET  # Not all repeated steps are known.
    suspensions: Count | UnsetType = UNSET
    suspended_seconds: Number | UnsetType = UNSET


class LossNotFinite(Struct, kw_only=True, omit_defaults=True):
    """The first non-finite loss of a training. `worker` is None if the record is part of one worker's status."""

    worker: Count | None = None
    step: Count
    value: str


def health_warnings(health: HealthWarnings, loss: LossNotFinite | None, weights: str | None) -> list[HealthWarning]:
    """Combine a document's health warnings with those for its non-finite `loss` and `weights` fields."""
    of_loss = finiteness.of_loss(loss.worker or 0, loss.step, loss.value) if loss else None
    return with_reported(health, of_loss, weights and finiteness.of_weights(weights))


class Quarantine(Struct):
    """A worker that was quarantined and replaced because only its gradients were not finite."""

    worker: Count
    message: str = ""
    time: float | None = None  # Unix time


class StallStatus(Struct):
    """A stall, with the workers that hang, if they are known, and their stacks."""

    message: str = ""
    hung: str = ""  # Ranges of ranks.


class LauncherWarning(Struct, frozen=True):
    """A warning that a job's command does not suit its launcher. `failures/launcher_hints.py` has the reasons."""

    reason: str
    message: str


class TransferStatus(Struct):
    """The progress of a long save or restore."""

    operation: str = ""
    bytes: int = 0
    total_bytes: int = 0
    seconds_left: int = 0
    message: str = ""


@dataclasses.dataclass(frozen=True)
class CheckpointStatus:
    """The newest checkpoint of a training, if it has one, and the state of this attempt's saves."""

    step: Count | None = None
    time: float | None = None  # Unix time
    updates_since: Count | None = dataclasses.field(default=None, compare=False)  # Every update changes it.
    failed: Count = 0
    resumed_from: Count | None = None
    error: str | None = None  # Why the latest save failed.
    transfer: TransferStatus | None = None
    grace_warning: str | None = None

    def to_json(self) -> dict[str, Any]:
        """Return the JSON object, without `error`, `transfer` and `grace_warning` if they are None."""
        optional = ("error", "transfer", "grace_warning")
        return {
            key: value for key, value in msgspec.to_builtins(self).items() if value is not None or key not in optional
        }


class LostWorker(Struct):
    """A lost worker process: its incarnation, and the `seconds` for which it has been lost."""

    incarnation: Count
    seconds: Number


class OptimizerStatus(Struct):
    """The latest values of one of a worker's optimizers, numbered from 1 in the order of their first steps."""

    number: Count
    loss: float | None = None
    learning_rate: float | None = None


class WorkerStatus(Struct):
    """The status of one worker. None means that a value is not known yet."""

    worker: Count
    lag_seconds: float | None = None
    lag_share: float | None = None
    last_arrivals: Count | None = None
    step: Count = 0
    loss: float | None = None
    step_seconds: float | None = None
    latency_seconds: float | None = None
    staleness: float | None = None
    applied: Count = 0
    rejected: Count = 0
    rejected_by_reason: Annotated[dict[str, Count], BOUNDED] = field(default_factory=dict)
    phases: Annotated[dict[str, Number], BOUNDED] = field(default_factory=dict)
    between_steps_seconds: float | None = None
    garbage_collection_seconds: float | None = None
    input_size: float | None = None
    samples_a_second: float | None = None
    reported: Reported = field(default_factory=dict)
    verdicts: Annotated[tuple[str, ...], BOUNDED] = ()
    cause: str | None = None
    state: str = "waiting"
    away: bool = False  # The worker is training but currently disconnected.
    done: bool = False  # The training no longer needs its process.
    lost: LostWorker | None = None
    total_steps: Count | None = None
    kept_step: Count | None = None  # The step at which a replacement can resume.
    loss_not_finite: LossNotFinite | None = None
    memory: MemoryStatus | None = None  # It stays after the worker has died.
    pod: Count | None = None  # With the launcher Command: the ordinal of its pod.
    learning_rate: float | None = None  # Of the first optimizer, as `loss` is.
    other_optimizers: Annotated[tuple[OptimizerStatus, ...], BOUNDED] = ()

    @property
    def optimizers(self) -> tuple[OptimizerStatus, ...]:
        """Return the values of all optimizers."""
        return OptimizerStatus(1, self.loss, self.learning_rate), *self.other_optimizers

    @property
    def name(self) -> str:
        """Return the replica's name."""
        return f"worker-{self.worker}"

    @property
    def shown_state(self) -> str:
        """Return the state as it is displayed to users."""
        return "not connected" if self.away else self.state


class Lenient(Struct, kw_only=True):
    """A base class for JSON documents that stay readable if another release wrote some fields differently."""

    ESSENTIAL: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def from_json(cls, data: object) -> Self:
        """Convert decoded JSON. An invalid field gets its default, or raises ValueError if it is `ESSENTIAL`."""
        if not isinstance(data, dict):
            raise ValueError("expected an object")
        values = {}
        for each in _fields(cls):
            if each.required or each.name in data:
                try:
                    # The first release repeats a script's `total_steps` unchecked, which may be 330.0.
                    values[each.name] = msgspec.convert(data.get(each.name), each.type, strict=each.name != "workers")
                except (msgspec.ValidationError, UnicodeError) as error:
                    if each.name in cls.ESSENTIAL:
                        problem, _, path = str(error).partition(" - at `$")
                        raise ValueError(f"{each.name}{path.rstrip('`')}: {problem}") from None
        return cls(**values)

    def to_json(self) -> dict[str, Any]:
        """Return the JSON object."""
        document: dict[str, Any] = msgspec.to_builtins(self)
        for worker in document.get("workers", ()):
            for optional in ("pod", "learning_rate", "other_optimizers"):
                if worker[optional] in (None, ()):
                    del worker[optional]
            if worker["memory"]:  # Readers limit a document's values, so those that have their default are left out.
                worker["memory"] = {name: value for name, value in worker["memory"].items() if value}
        return document


class Document(Lenient, kw_only=True):
    """The fields that /status and the final summary share."""

    progress: AttemptProgress | None = None  # From the first step on.
    verdict: Verdict | None = None
    goodput: GoodputStatus | None = None
    checkpoint: CheckpointStatus | None = None
    loss_not_finite: LossNotFinite | None = None
    weights_not_finite: str | None = None  # The name of a non-finite tensor.
    gpu_unused: Count | None = None  # A worker that trains on the CPU, although it was given a GPU.
    # With the launcher Command: the ranks that have been measured. While there is none, `workers` has the pods.
    ranks: Count | None = None
    launcher_warning: LauncherWarning | None = None
    health: HealthWarnings = ()

    @property
    def health_warnings(self) -> list[HealthWarning]:
        """Return all warnings about the training's health."""
        return health_warnings(self.health, self.loss_not_finite, self.weights_not_finite)

    @property
    def has_own_steps(self) -> bool:
        """Return False if the steps count from the start of this attempt, because the script's own are unknown."""
        return self.progress is None or self.progress.origin != StepOrigin.UNKNOWN

    def to_json(self) -> dict[str, Any]:
        """Return the JSON object."""
        return {**super().to_json(), "checkpoint": self.checkpoint and self.checkpoint.to_json()}


class Status(Document):
    """The body of /status: the progress of a training and its workers, with any straggler."""

    ESSENTIAL = ("workers", "missing", "strategy", "servers_end", "verdict", "overall_verdict")

    workers: Annotated[tuple[WorkerStatus, ...], Meta(min_length=1, max_length=MAX_WORKERS)]
    training: str = ""
    topology: str = ""
    strategy: str = ""
    level: str | None = None
    version: Count = 0
    applied_updates: Count | None = None  # The run folders of earlier releases lack it.
    skipped_updates: Count = 0
    updates_a_second: float | None = None  # The current rate.
    recent_loss: float | None = None  # The mean of the workers' last steps, unless that is not finite.
    finished: bool = False
    servers_end: bool = False  # A server is terminating, which restarts the whole training.
    native: bool | None = None  # The script uses torch.distributed itself.
    uptime_seconds: float | None = None
    missing: Ranks = ()  # Workers that have not joined.
    gradients_not_finite: dict[str, Count] = field(default_factory=dict)  # Steps, by the worker's name.
    quarantined: Annotated[tuple[Quarantine, ...], BOUNDED] = ()  # Oldest first.
    findings: Findings = ()  # For the recent steps, as `verdict` is.
    overall_findings: Findings = ()
    overall_verdict: Verdict | None = None
    account: Account | None = None  # Of all steps.
    advice: Advice | None = None
    stall: StallStatus | None = None
    start: str | None = None  # With the launcher Command: where the ranks stand, if they have taken long to start.
    explanation: Explanation | None = None  # Of the latest stall, which outlasts it if the workers then fail.

    @property
    def updates(self) -> int:
        """Return the number of updates that changed the weights."""
        return self.version if self.applied_updates is None else self.applied_updates

    @property
    def shortfalls(self) -> list[str]:
        """Return messages about skipped updates and failed saves."""
        saves = self.checkpoint or CheckpointStatus()
        return shortfalls.describe(self.skipped_updates, saves.failed, saves.error)

    @property
    def rounds(self) -> int:
        """Return the number of recent rounds that waited for all workers, on which straggler detection is based."""
        return sum(w.last_arrivals or 0 for w in self.workers)

    @property
    def is_stalled(self) -> bool:
        """Return True if the training is unfinished and has made no update for much longer than usual."""
        return self.updates_a_second == 0 and not self.finished

    @property
    def eta_seconds(self) -> float | None:
        """Return the estimated seconds until the slowest worker finishes, or None if that is unknown."""
        if self.is_stalled:
            return None
        left = [
            (w.total_steps - w.step) * pace
            for w in self.workers
            if w.total_steps and w.state == "training" and (pace := self._pace(w))
        ]
        return max(left) if left and max(left) > 0 else None

    def _pace(self, worker: WorkerStatus) -> float | None:
        """Return the median seconds per step or, with local steps, the mean, as the median would miss the exchanges."""
        mean = sum(worker.phases.values()) if modes.mode(self.strategy).knobs.local else 0.0
        return mean or worker.step_seconds


@dataclasses.dataclass(frozen=True)
class BriefFinding(Finding):
    """A finding that names its workers in words, so that its size does not grow with them."""

    workers: str  # type: ignore[assignment]


class Summary(Document):
    """The whole run in a termination message. Any field may be missing, because the kubelet cuts long messages."""

    step: Count | None = None
    version: Count = 0
    skipped_updates: Count = 0
    loss: float | None = None
    reported: Reported = field(default_factory=dict)
    findings: tuple[BriefFinding, ...] = ()
    done: str = ""  # Ranges of ranks.
