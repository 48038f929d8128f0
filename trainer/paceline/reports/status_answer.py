"""Typed models of the /status response. It is validated because it may come from an untrusted pod."""

from collections.abc import Sequence
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from paceline.terminal.text import printable
from paceline_core import modes, shortfalls
from paceline_core.diagnosis.findings import Location
from paceline_core.errors import SpecError

MAX_ROWS = 40  # Maximum rows in the worker table.
# Limits on the size of a response.
MAX_WORKERS = 50_000
MAX_NAMES = 1000
MAX_FINDINGS = 50
MESSAGE_CHARACTERS = 2000
# Larger than any real clock or counter value in a training.
GREATEST = 1e12
MAX_COUNT = 2**53


def _known(value: Any) -> Any:
    """Map a float that is NaN or out of range, such as the mean of no values, to None."""
    return None if isinstance(value, float) and not abs(value) <= GREATEST else value


Clean = Annotated[str, AfterValidator(printable)]
Message = Annotated[str, AfterValidator(lambda text: printable(text, MESSAGE_CHARACTERS))]
Number = Annotated[float, Field(ge=-GREATEST, le=GREATEST, allow_inf_nan=False)]
NumberOrNone = Annotated[Number | None, BeforeValidator(_known)]
Count = Annotated[int, Field(ge=0, le=MAX_COUNT)]
Names: Any = Field(default_factory=dict, max_length=MAX_NAMES)


class Answer(BaseModel):
    """A part of a response. Fields that this version does not know are ignored."""

    model_config = ConfigDict(frozen=True, extra="ignore")


class VerdictAnswer(Answer):
    """A straggler: a worker that makes the others wait."""

    worker: Count
    lag_share: Number  # Its share of the total lag.
    lag_seconds: Number  # Per round.
    round_seconds: Number
    cost: NumberOrNone = None  # The share of the throughput that is lost.
    cause: Clean | None = None
    since: NumberOrNone = None  # Unix time


class LocationAnswer(Answer):
    """A line of code."""

    file: Clean
    line: Count
    function: Clean

    def __str__(self) -> str:
        return str(Location(self.file, self.line, self.function))


class FindingAnswer(Answer):
    """One cause of lost time. `workers` is empty if no particular worker is at fault."""

    cause: Clean
    workers: tuple[Count, ...] = Field(default=(), max_length=MAX_WORKERS)
    node: Message | None = None
    cost: Number  # The share of the step time that would be saved without this cause.
    evidence: Message
    advice: Message
    location: LocationAnswer | None = None  # The evidence names it too.


class GoodputAnswer(Answer):
    """A breakdown of a training's time. `seconds` is the sum of the productive and the lost time."""

    seconds: Number
    productive: Number
    lost: dict[Clean, Number] = Names


class OddLossAnswer(Answer):
    """The first non-finite loss of a training or, if `worker` is None, of the worker that it belongs to."""

    step: int
    value: Clean
    worker: int | None = None


class QuarantineAnswer(Answer):
    """A worker that was quarantined and replaced because only its gradients were not finite."""

    worker: Count
    message: Message = ""


class StallAnswer(Answer):
    """A stall, with the workers that hang, if they are known, and their stacks."""

    message: Message


class CheckpointAnswer(Answer):
    """The checkpoint status of a training."""

    step: Count | None = None  # The step of the newest checkpoint; None if there is none.
    failed: Count = 0
    error: Message | None = None  # Why the latest save failed.


class WorkerAnswer(Answer):
    """The status of one worker. None means that a value is not known yet."""

    worker: Count
    state: Clean = "waiting"
    away: bool = False  # The worker is training but currently disconnected.
    step: Count = 0
    total_steps: Count | None = None
    loss: float | None = None
    step_seconds: NumberOrNone = None
    latency_seconds: NumberOrNone = None
    lag_seconds: NumberOrNone = None
    lag_share: NumberOrNone = None
    last_arrivals: Count | None = None
    staleness: NumberOrNone = None
    applied: Count = 0
    rejected: Count = 0
    rejected_by_reason: dict[Clean, Count] = Names
    phases: dict[Clean, Number] = Names
    samples_a_second: NumberOrNone = None
    reported: dict[Clean, float | None] = Names  # None stands for a non-finite value.
    loss_not_finite: OddLossAnswer | None = None
    verdicts: tuple[Clean, ...] = Field(default=(), max_length=MAX_NAMES)
    cause: Clean | None = None

    @property
    def name(self) -> str:
        """Return the replica's name."""
        return f"worker-{self.worker}"

    @property
    def shown_state(self) -> str:
        """Return the state as it is displayed to users."""
        return "not connected" if self.away else self.state


class Status(Answer):
    """The progress of a training and its workers, with any straggler."""

    training: Clean
    topology: Clean = ""
    strategy: Clean
    version: Count = 0
    applied_updates: Count | None = None  # Older trainers do not report it.
    skipped_updates: Count = 0
    updates_a_second: NumberOrNone = None  # The current rate.
    finished: bool = False
    uptime_seconds: Number = 0.0
    missing: tuple[Count, ...] = Field(default=(), max_length=MAX_WORKERS)
    level: Clean | None = None
    workers: tuple[WorkerAnswer, ...] = Field(min_length=1, max_length=MAX_WORKERS)
    findings: tuple[FindingAnswer, ...] = Field(default=(), max_length=MAX_FINDINGS)  # For the recent steps.
    overall_findings: tuple[FindingAnswer, ...] = Field(default=(), max_length=MAX_FINDINGS)
    verdict: VerdictAnswer | None = None
    overall_verdict: VerdictAnswer | None = None
    goodput: GoodputAnswer | None = None
    checkpoint: CheckpointAnswer | None = None
    loss_not_finite: OddLossAnswer | None = None
    weights_not_finite: Clean | None = None  # The name of a non-finite tensor.
    quarantined: tuple[QuarantineAnswer, ...] = Field(default=(), max_length=MAX_NAMES)  # Oldest first.
    stall: StallAnswer | None = None

    @property
    def updates(self) -> int:
        """Return the number of updates that changed the weights."""
        return self.version if self.applied_updates is None else self.applied_updates

    @property
    def shortfalls(self) -> list[str]:
        """Return messages about skipped updates and failed saves."""
        saves = self.checkpoint or CheckpointAnswer()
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

    def _pace(self, worker: WorkerAnswer) -> float | None:
        """Return the median seconds per step or, with local steps, the mean, as the median would miss the exchanges."""
        mean = sum(worker.phases.values()) if modes.mode(self.strategy).knobs.local else 0.0
        return mean or worker.step_seconds


def read(data: Any, where: str) -> Status:
    """Parse a status response from the source named `where`. Raises SpecError if it is invalid."""
    try:
        return Status.model_validate(data)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        path = ".".join(printable(str(part)) for part in first["loc"])
        raise SpecError([f"{where}: returned an invalid status ({path}: {first['msg']})"]) from None


def selection(
    workers: Sequence[WorkerAnswer], by_lag: bool, rows: int = MAX_ROWS
) -> tuple[list[WorkerAnswer], list[WorkerAnswer]]:
    """Split the workers into those to show and the rest. If not all fit, the worst are shown, in either sort order.

    Lost workers rank worst, then those with the most lag, then those with the longest step time. The step time decides
    if updates do not wait for all workers, because there is no lag then.
    """
    ordered = sorted(workers, key=lambda w: (w.state != "lost", -(w.lag_seconds or 0.0), -(w.step_seconds or 0.0)))
    shown = ordered[:rows]
    rest = ordered[rows:]
    return (shown if by_lag else sorted(shown, key=lambda w: w.worker)), rest
