"""The one account of a training's time and steps, across all of its attempts.

The operator, a local run and `paceline observe` each keep a `Ledger`, and every view reads it. Its fields are stored in
the resource's status and in the training's events, so a new one needs a default.

Before and between attempts, the caller classifies the time itself: pending, startup, restart or suspended. Such a stage
is added to the ledger only when it ends. So a training that waits for hours causes no writes of the status, and the
last report of an attempt still counts if it arrives after the failure.

While the workers train, only the training knows how the time is spent. Each report holds the cumulative times of its
process, and the increase is scaled to the time between the last steps of two reports. A missed report therefore loses
nothing. The first report of a new `ScriptStart` says where it has resumed, and so how many steps it repeats. The time
in which it repeats them is rework.

For each failure that ends an attempt, the caller also notes in a `RestartTimes` how far it has come. Those times change
no total. They only divide the pause between two starts.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Any

from paceline_core.bounds import Count, Number, Token
from paceline_core.diagnosis.attempt_progress import AttemptProgress, SavedWeights, SlowLines, StepOrigin
from paceline_core.diagnosis.goodput import Loss
from paceline_core.diagnosis.script_progress import MAX_SAVES
from paceline_core.diagnosis.time_spent import PRODUCTIVE, TimeSpent
from paceline_core.reporting import status_fields
from paceline_core.reporting.status_fields import ALWAYS, ExactTime, InStatus
from paceline_core.status import GoodputStatus

MAX_STARTS = 1000  # The latest ones are kept.
STARTS_IN_STATUS = 10
SecondsByReason = Mapping[str, Annotated[Number, "Seconds."]]


class Stage(StrEnum):
    """A category of a training's elapsed time."""

    PENDING = Loss.PENDING  # Not all pods run yet, in the first attempt or the first after a suspension.
    STARTUP = Loss.STARTUP  # Not all workers are training yet.
    RESTART = Loss.RESTART  # From the last step before a failure until the next attempt trains.
    TRAINING = "training"
    SUSPENDED = "suspended"  # It holds no machines, so this time is neither productive nor lost.
    STOPPED = "stopped"  # Finished. Releases up to 0.5.0 also have it for a suspension.


UNTIL_IT_TRAINS = (Stage.PENDING, Stage.STARTUP, Stage.RESTART)


@dataclass(frozen=True, kw_only=True)
class ScriptStart:
    """One start of the script that has made steps."""

    attempt: Annotated[Count, "Its attempt."]
    id: Annotated[Token, "Its ID, because a command may start the script several times."] = ""
    origin: Annotated[StepOrigin, "Where it began. With Unknown, its steps count from its own beginning."]
    first_step: Annotated[Count, "The step from which it continued."]
    last_step: Annotated[Count, "The last step that it is known to have made."]
    is_complete: Annotated[bool, "Whether it has certainly made no later step."] = False
    has_stages: Annotated[bool, "Whether the script's framework has begun to count again."] = False
    began: Annotated[ExactTime, "When its first step ended."]
    seconds: Annotated[Number, "Time from then until its last step."] = 0.0
    pause_seconds: Annotated[Number, "Time lost between the last step of the start before and its first."] = 0.0
    suspended_seconds: Annotated[Number, "Time for which the training was suspended in between."] = 0.0
    repeated_steps: Annotated[Count | None, "Steps of the start before that it repeats, if that is known."] = None
    may_repeat_more: Annotated[bool, "Whether the start before may have made steps that were not reported."] = False
    rework_seconds: Annotated[Number, "Time that it has spent repeating steps."] = 0.0
    slow_lines: Annotated[SlowLines, "After a restart, the lines that took longest until its first step."] = ()

    @property
    def ended(self) -> float:
        """Return the time of its last step."""
        return self.began + self.seconds

    @property
    def is_restart(self) -> bool:
        """Return True if it continues or repeats the work of an earlier start."""
        return self.origin is not StepOrigin.NEW and bool(self.pause_seconds or self.repeated_steps is not None)

    @property
    def lost_seconds(self) -> float:
        """Return the time that its restart has cost so far."""
        return self.pause_seconds + self.rework_seconds

    @property
    def step_seconds(self) -> float | None:
        """Return the mean duration of its steps, or None until it has made two."""
        steps = self.last_step - self.first_step - 1
        return self.seconds / steps if steps > 0 else None


@dataclass(frozen=True)
class RestartTimes:
    """The times at which the restart after one failed attempt has advanced. Each is None until then."""

    attempt: Annotated[Count, "The attempt that has failed."]
    noticed: Annotated[ExactTime, "When its failure was recorded."]
    stopped: Annotated[ExactTime | None, "When its processes had ended."] = None
    released: Annotated[ExactTime | None, "When the backoff had ended too, if there was one."] = None
    running: Annotated[ExactTime | None, "When all workers of the next attempt were running."] = None

    def advanced(self, now: float, *, has_stopped: bool, is_released: bool, is_running: bool) -> "RestartTimes":
        """Return the restart with `now` as the time of each condition that holds for the first time."""
        now = round(now, 3)
        stopped = self.stopped or (now if has_stopped else None)
        released = self.released or (now if stopped and is_released else None)
        running = self.running or (now if released and is_running else None)
        return replace(self, stopped=stopped, released=released, running=running)


@dataclass(frozen=True)
class Ledger:
    """A training's productive and lost seconds up to `until`, and the stage it has been in since."""

    until: Annotated[ExactTime, "The time up to which this breakdown is complete.", InStatus("accountedTime")]
    stage: Annotated[Stage, "The stage that later time is attributed to.", ALWAYS] = Stage.PENDING
    productive: Annotated[Number, "Time spent on productive training.", InStatus("productiveSeconds", always=True)] = (
        0.0
    )
    lost: Annotated[
        SecondsByReason,
        "Time lost: pending, startup, restart, rework, straggler, absent, data, shutdown.",
        InStatus("lostSeconds", always=True),
    ] = field(default_factory=dict)
    reported: Annotated[
        SecondsByReason,
        "Cumulative seconds that the latest start had reported at that time.",
        InStatus("told", always=True),
    ] = field(default_factory=dict)
    step: Annotated[Count, "Last step of the latest start.", ALWAYS] = 0
    repeated_steps: Annotated[Count, "Steps that are known to be repeated after restarts and suspensions.", ALWAYS] = 0
    reached_step: Annotated[Count, "Greatest step of earlier starts. Time spent on steps up to it is rework."] = 0
    suspensions: Annotated[Count, "Number of suspensions since the first pods."] = 0
    suspended_seconds: Annotated[Number, "Duration of those that have ended."] = 0.0
    suspended_at: Annotated[ExactTime | None, "When the current one began.", InStatus("suspendedTime")] = None
    suspended_since_step: Annotated[Number, "The part of suspendedSeconds that follows the last step."] = 0.0
    starts: Annotated[
        tuple[Annotated[ScriptStart, "One start."], ...], "The ten latest starts of the script that have made steps."
    ] = ()
    restarts: Annotated[
        tuple[Annotated[RestartTimes, "One restart."], ...], "The ten latest restarts of all processes after a failure."
    ] = ()
    first_step: Annotated[Count, "The step at which the training began."] = 0
    first_checksum: Annotated[Token, "A checksum of a few of the weights with which it began."] = ""
    first_batch: Annotated[Token, "A checksum of its first batch."] = ""
    saves: Annotated[
        tuple[Annotated[SavedWeights, "One save."], ...], "The script's latest saves, by which a resume is recognized."
    ] = ()
    ratio: Annotated[float | None, "Productive fraction of the accounted time."] = field(default=None, init=False)
    summary: Annotated[str | None, "The same as a percentage."] = field(default=None, init=False)

    def __post_init__(self) -> None:
        if self.total > 0:
            object.__setattr__(self, "ratio", round(self.productive / self.total, 4))
            object.__setattr__(self, "summary", f"{self.productive / self.total:.0%}")

    @classmethod
    def from_status(cls, goodput: Mapping[str, Any]) -> "Ledger":
        """Parse `status.goodput`."""
        ledger = status_fields.read(cls, goodput)
        if ledger.starts:
            return ledger
        # Releases up to 0.5.0 have stored the greatest earlier step as `repeatedSteps`.
        return replace(ledger, repeated_steps=0, reached_step=max(ledger.reached_step, ledger.repeated_steps))

    def to_status(self) -> dict[str, Any]:
        """Return the value of `status.goodput`."""
        latest = replace(self, starts=self.starts[-STARTS_IN_STATUS:], restarts=self.restarts[-STARTS_IN_STATUS:])
        return status_fields.write(latest)

    @property
    def total(self) -> float:
        """Return all accounted seconds."""
        return self.productive + sum(self.lost.values())

    @property
    def latest(self) -> ScriptStart | None:
        """Return the latest start that has made steps."""
        return self.starts[-1] if self.starts else None

    def restart_after(self, attempt: int) -> RestartTimes | None:
        """Return the restart after the failure of this attempt, or None if none was noted."""
        return next((each for each in reversed(self.restarts) if each.attempt == attempt), None)

    def with_restart(self, restart: RestartTimes) -> "Ledger":
        """Return the ledger with a new restart, or with a later state of its latest one."""
        earlier = (each for each in self.restarts if each.attempt != restart.attempt)
        return replace(self, restarts=(*earlier, restart)[-MAX_STARTS:])

    def goodput(self, attempts: int) -> GoodputStatus:
        """Return the totals, as the views show them, for a training with this number of attempts."""
        restarts = (each for each in self.starts if each.is_restart)
        return GoodputStatus(
            seconds=self.total,
            productive=self.productive,
            lost=dict(self.lost),
            attempts=attempts,
            repeated_steps=self.repeated_steps,
            may_repeat_more=any(each.repeated_steps is None or each.may_repeat_more for each in restarts),
            suspensions=self.suspensions,
            suspended_seconds=self.suspended_seconds,
        )


def account(ledger: Ledger, stage: Stage, now: float, report: TimeSpent | None = None) -> Ledger:
    """Return the ledger updated with the current stage and the training's latest report."""
    now = round(now, 3)  # Times are stored with millisecond precision.
    trains = Stage.TRAINING in (ledger.stage, stage)
    if report is not None and report.begun and ledger.stage is not Stage.STOPPED and (trains or report.has_times):
        is_new = not _is_of(ledger.latest, report)
        # A report without times cannot tell a new start from a replaced coordinator.
        if not (is_new and ledger.latest and report.attempt < ledger.latest.attempt + (not report.has_times)):
            ledger = _account_reported(ledger, report, now, is_new)
            is_over = ledger.stage is Stage.SUSPENDED or (ledger.stage is Stage.RESTART and stage in UNTIL_IT_TRAINS)
            if not is_over and (is_new or stage is Stage.TRAINING):
                ledger = replace(ledger, stage=Stage.TRAINING)
    return _enter_stage(ledger, stage, now)


def with_last_step(ledger: Ledger, attempt: int, step: int, now: float) -> Ledger:
    """Return the ledger with an attempt's last step, as a worker that has outlived its control server knows it.

    Only a worker of paceline.distribute() counts as the ledger does, and its start has no ID.
    """
    latest = ledger.latest
    if latest is None or latest.id or latest.attempt != attempt or latest.is_complete or step < latest.last_step:
        return ledger
    unreported = (step - latest.last_step) * (latest.step_seconds or 0.0)
    seconds = {**ledger.reported, PRODUCTIVE: ledger.reported.get(PRODUCTIVE, 0.0) + unreported}
    progress = AttemptProgress(origin=latest.origin, step=step)
    return account(ledger, ledger.stage, now, TimeSpent(seconds, progress, None, attempt))


def failed(ledger: Ledger) -> Ledger:
    """Return the ledger of a training that has failed, whose time since its last step is lost to that failure."""
    return replace(ledger, stage=Stage.RESTART) if ledger.stage is Stage.TRAINING else ledger


def settled(ledger: Ledger, now: float) -> Ledger:
    """Return the ledger with the time up to `now` added, if the stage is pending, startup or restart."""
    if ledger.stage not in UNTIL_IT_TRAINS:
        return ledger
    return _add(ledger, {str(ledger.stage): now - ledger.until}, now)


def _is_of(start: ScriptStart | None, report: TimeSpent) -> bool:
    return start is not None and start.id == report.progress.id and bool(start.id or start.attempt == report.attempt)


def _account_reported(ledger: Ledger, report: TimeSpent, now: float, is_new: bool) -> Ledger:
    """Return the ledger with the time up to the report's last step added, divided as the report says."""
    progress = report.progress
    last_step_at = round((now if report.at is None else min(report.at, now)) - progress.idle_seconds, 3)
    if is_new:
        ledger = _begin_start(ledger, report, last_step_at)
    length = max(0.0, last_step_at - ledger.until)
    gain = _gain(ledger, report, length)
    known = sum(gain.values())
    if report.at is None:  # A termination message was written at an unknown earlier time.
        length = round(min(known, max(0.0, now - ledger.until)), 3)
    start = ledger.starts[-1]
    if known > 0 and length > 0:
        rework = round(length * _repeated_share(start.last_step, progress.step, ledger.reached_step), 3)
        ledger = _add(ledger, _spread(gain, length, rework), ledger.until + length)
        ledger = replace(ledger, reported=report.seconds or {})
        start = replace(
            start, seconds=round(ledger.until - start.began, 3), rework_seconds=round(start.rework_seconds + rework, 3)
        )
    is_complete = report.is_complete or (start.is_complete and progress.step <= start.last_step)
    start = replace(start, last_step=max(start.last_step, progress.step), is_complete=is_complete)
    start = replace(start, has_stages=start.has_stages or progress.has_stages)
    if progress.slow_lines and ledger.restart_after(start.attempt - 1):
        start = replace(start, slow_lines=progress.slow_lines)
    again = {(each.step, each.checksum) for each in progress.saves}
    saves = (*(each for each in ledger.saves if (each.step, each.checksum) not in again), *progress.saves)
    return replace(ledger, step=start.last_step, starts=(*ledger.starts[:-1], start), saves=saves[-MAX_SAVES:])


def _begin_start(ledger: Ledger, report: TimeSpent, last_step_at: float) -> Ledger:
    """Return the ledger with a new start, and with the time until its first step added as lost."""
    progress = report.progress
    previous = ledger.latest
    origin = _origin(ledger, progress)
    is_continued = ledger.stage is Stage.TRAINING and previous is None  # An earlier release has accounted for it.
    if not is_continued:
        began = last_step_at - sum((report.seconds or {}).values())
        began = max(ledger.until, min(began, ledger.suspended_at or began))
        reason = str(ledger.stage)
        if ledger.stage not in UNTIL_IT_TRAINS:  # The command has started the script again.
            reason = Loss.STARTUP if origin is StepOrigin.NEW else Loss.RESTART
        ledger = replace(_add(ledger, {reason: began - ledger.until}, began), reported={})
    pause = ledger.until - previous.ended - ledger.suspended_since_step if previous else 0.0
    start = ScriptStart(
        attempt=report.attempt,
        id=progress.id,
        origin=origin,
        first_step=progress.first_step,
        last_step=max(ledger.step if is_continued else 0, min(progress.step, progress.first_step + 1)),
        began=ledger.until,
        pause_seconds=round(max(0.0, pause), 3),
        suspended_seconds=ledger.suspended_since_step,
    )
    if origin is StepOrigin.NEW or not _has_work(ledger):
        checksum = "" if origin is StepOrigin.UNKNOWN else progress.checksum
        ledger = replace(ledger, first_step=progress.first_step, first_checksum=checksum, reached_step=0, saves=())
        ledger = replace(ledger, first_batch=progress.batch if checksum else "")
    elif progress.resumed_from is None:
        ledger = replace(ledger, reached_step=0, saves=())
    elif not is_continued:
        last_step = max(previous.last_step if previous else ledger.reached_step, progress.previous_step or 0)
        is_exact = progress.previous_step is not None or (previous is not None and previous.is_complete)
        start = replace(start, repeated_steps=max(0, last_step - progress.resumed_from), may_repeat_more=not is_exact)
        ledger = replace(ledger, repeated_steps=ledger.repeated_steps + (start.repeated_steps or 0))
        ledger = _renumbered(ledger, max(ledger.reached_step, last_step), progress.resumed_from, progress.first_step)
    return replace(ledger, starts=(*ledger.starts, start)[-MAX_STARTS:], suspended_since_step=0.0)


def _has_work(ledger: Ledger) -> bool:
    return bool(ledger.starts or ledger.reached_step)


def _origin(ledger: Ledger, progress: AttemptProgress) -> StepOrigin:
    """Return the origin of a new start. Not every reporter knows whether the training has made steps before."""
    origin = next((each for each in StepOrigin if each == progress.origin), StepOrigin.UNKNOWN)
    is_unmeasured = origin is StepOrigin.UNKNOWN and not progress.id
    if not _has_work(ledger) and (origin is StepOrigin.STARTED_OVER or is_unmeasured):
        return StepOrigin.NEW
    return origin


def _renumbered(ledger: Ledger, reached_step: int, resumed_from: int, first_step: int) -> Ledger:
    """Return the ledger in a new start's numbering. One that has loaded only the weights may count from 0 again."""
    if resumed_from == first_step:
        return replace(ledger, reached_step=reached_step)
    saves = tuple(replace(each, step=first_step) for each in ledger.saves if each.step == resumed_from)
    return replace(ledger, reached_step=max(0, reached_step - resumed_from + first_step), saves=saves)


def _gain(ledger: Ledger, report: TimeSpent, length: float) -> Mapping[str, float]:
    """Return the increase of the reported seconds since the last report, by reason.

    If the total has fallen, a new process is counting from 0, and all of its seconds are returned.
    """
    if report.seconds is None:
        return {PRODUCTIVE: length} if ledger.stage is Stage.TRAINING else {}
    increase = round(sum(report.seconds.values()) - sum(ledger.reported.values()), 3)
    if increase < 0:
        return report.seconds if report.progress.step >= ledger.step else {}
    parts = {reason: max(0.0, spent - ledger.reported.get(reason, 0.0)) for reason, spent in report.seconds.items()}
    return {reason: increase * part / sum(parts.values()) for reason, part in parts.items()} if increase else {}


def _repeated_share(last_step: int, step: int, reached_step: int) -> float:
    """Return the share of the steps after `last_step`, up to `step`, that an earlier start has made too."""
    if last_step >= reached_step:
        return 0.0
    return 1.0 if step <= reached_step else (reached_step - last_step) / (step - last_step)


def _spread(gain: Mapping[str, float], length: float, rework: float) -> dict[str, float]:
    """Split `length` into `rework` and a rest in proportion to `gain`, in milliseconds that sum exactly."""
    known = sum(gain.values())
    split = {reason: round((length - rework) * part / known, 3) for reason, part in gain.items()}
    split[Loss.REWORK] = split.get(Loss.REWORK, 0.0) + rework
    largest = max(split, key=lambda reason: split[reason])
    split[largest] += length - sum(split.values())
    return split


def _enter_stage(ledger: Ledger, stage: Stage, now: float) -> Ledger:
    """Return the ledger in a new stage. The time since `ledger.until` is attributed to the previous stage."""
    if stage in (Stage.PENDING, Stage.STARTUP) and ledger.stage in (Stage.RESTART, Stage.TRAINING):
        return ledger  # A restart lasts until training resumes. Replacing one worker does not stop the others.
    if stage is ledger.stage:
        return ledger
    if ledger.stage is Stage.STOPPED:  # An earlier release has suspended it.
        ledger = replace(ledger, suspensions=ledger.suspensions + 1, suspended_at=ledger.until)
    if stage is Stage.SUSPENDED:
        if ledger.stage is not Stage.STOPPED:
            ledger = replace(settled(ledger, now), suspensions=ledger.suspensions + 1, suspended_at=now)
    elif ledger.suspended_at is not None:
        ledger = _end_suspension(ledger, ledger.suspended_at, now)
    elif ledger.stage is not Stage.TRAINING:
        ledger = settled(ledger, now)
    elif stage is Stage.STOPPED:
        ledger = _add(ledger, {Loss.SHUTDOWN: now - ledger.until}, now)
    return replace(ledger, stage=stage)


def _end_suspension(ledger: Ledger, began: float, now: float) -> Ledger:
    ledger = _add(ledger, {Loss.SHUTDOWN: began - ledger.until}, began)
    seconds = max(0.0, now - ledger.until)
    return replace(
        ledger,
        until=max(ledger.until, now),
        suspended_at=None,
        suspended_seconds=round(ledger.suspended_seconds + seconds, 3),
        suspended_since_step=round(ledger.suspended_since_step + seconds, 3),
    )


def _add(ledger: Ledger, split: Mapping[str, float], until: float) -> Ledger:
    """Return the ledger with these seconds added. A clock that went backwards changes nothing."""
    total = {PRODUCTIVE: ledger.productive, **ledger.lost}
    for reason, length in split.items():
        total[reason] = round(total.get(reason, 0.0) + max(0.0, length), 3)
    lost = {str(reason): total[reason] for reason in Loss if total.get(reason)}
    return replace(ledger, productive=total[PRODUCTIVE], lost=lost, until=round(max(until, ledger.until), 3))
