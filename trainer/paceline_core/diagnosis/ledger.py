"""Account for a training's goodput across all attempts. The operator and a local run both keep this ledger.

The clock stops while the training is suspended. Before and between attempts, the caller classifies the time itself:
pending, startup or restart. Such a stage is added to the ledger only when it ends, so a training that waits for hours
causes no writes of the operator's status.

While the workers train, only the training knows how the time is spent. Each report holds the cumulative times of its
process, and the increase is scaled to the wall time since the previous report. A missed report therefore loses nothing.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from paceline_core.diagnosis.goodput import Loss
from paceline_core.status import GoodputStatus

PRODUCTIVE = "productive"
GREATEST_SECONDS = 1e11  # Limit for a timestamp (the year 5138) or a sum of durations.


class Stage(StrEnum):
    """A category of a training's elapsed time."""

    PENDING = Loss.PENDING  # Not all pods run yet, in the first attempt or the first after a suspension.
    STARTUP = Loss.STARTUP  # Not all workers are training yet.
    RESTART = Loss.RESTART  # From a failure until the next attempt trains.
    TRAINING = "training"
    STOPPED = "stopped"  # Suspended or finished: the clock is stopped.


UNTIL_IT_TRAINS = (Stage.PENDING, Stage.STARTUP, Stage.RESTART)
UNTIL_FIRST_STEP = (Loss.PENDING, Loss.STARTUP)


@dataclass(frozen=True)
class TimeSpent:
    """A training's own report of its time since all workers of this attempt began training."""

    seconds: Mapping[str, float] | None  # By reason. None if it is training but reports no breakdown.
    step: int
    at: float | None  # On the ledger's clock. None for a last report, which was written at an unknown earlier time.

    @classmethod
    def of(cls, goodput: GoodputStatus | None, step: int, at: float | None) -> "TimeSpent":
        """Convert the goodput in a training's status.

        Pending and startup time is left out, because the caller measures it.
        """
        if goodput is None:
            return cls(None, step, at)
        seconds = {str(reason): goodput.lost.get(reason, 0.0) for reason in Loss} | {PRODUCTIVE: goodput.productive}
        if not all(0 <= value <= GREATEST_SECONDS for value in seconds.values()):
            return cls(None, step, at)
        return cls({r: round(v, 3) for r, v in seconds.items() if v and r not in UNTIL_FIRST_STEP}, step, at)

    @property
    def begun(self) -> bool:
        """Return True if the report shows that all workers are training."""
        return self.seconds is None or sum(self.seconds.values()) > 0


@dataclass(frozen=True)
class Ledger:
    """A training's productive and lost seconds up to `until`, and the stage it has been in since."""

    until: float
    stage: Stage = Stage.PENDING
    seconds: Mapping[str, float] = field(default_factory=dict)
    reported: Mapping[str, float] = field(default_factory=dict)  # Cumulative seconds last reported in this attempt.
    step: int = 0  # Step reached in this attempt.
    repeated: int = 0  # Step reached by earlier attempts. Steps up to it are replayed.

    @property
    def total(self) -> float:
        """Return all accounted seconds."""
        return sum(self.seconds.values())

    @property
    def productive(self) -> float:
        """Return the seconds in which the training made progress."""
        return self.seconds.get(PRODUCTIVE, 0.0)

    @property
    def ratio(self) -> float | None:
        """Return the productive share of the time, or None before any time has passed."""
        return self.productive / self.total if self.total > 0 else None

    @property
    def lost(self) -> dict[str, float]:
        """Return the lost seconds by reason."""
        return {str(reason): self.seconds[reason] for reason in Loss if self.seconds.get(reason)}


def account(ledger: Ledger, stage: Stage, now: float, time_spent: TimeSpent | None = None) -> Ledger:
    """Return the ledger updated with the current stage and the training's latest report."""
    now = round(now, 3)  # Times are stored with millisecond precision.
    # When the training stops, the report is its termination message.
    trains = Stage.TRAINING in (ledger.stage, stage) or stage is Stage.STOPPED
    if time_spent is not None and trains and ledger.stage is not Stage.STOPPED:
        ledger = _account_reported(ledger, time_spent, now)
    return _enter_stage(ledger, stage, now)


def settled(ledger: Ledger, now: float) -> Ledger:
    """Return the ledger with the time up to `now` added, if the stage is pending, startup or restart."""
    if ledger.stage not in UNTIL_IT_TRAINS:
        return ledger
    return _add(ledger, {str(ledger.stage): now - ledger.until}, now)


def _account_reported(ledger: Ledger, time_spent: TimeSpent, now: float) -> Ledger:
    """Return the ledger with the time since `ledger.until` added, divided as the training's report says."""
    at = now if time_spent.at is None else round(min(time_spent.at, now), 3)
    length = max(0.0, at - ledger.until)
    gain = _gain(ledger, time_spent, length)
    known = sum(gain.values())
    is_starting = ledger.stage is not Stage.TRAINING
    if known <= 0 or length <= 0:
        return ledger if is_starting else replace(ledger, reported=time_spent.seconds or {})
    before = round(max(0.0, length - known), 3) if is_starting else 0.0
    if time_spent.at is None and not is_starting:  # A termination message does not cover the time after it.
        length = round(min(length, known), 3)
    split = _spread(gain, length - before, _repeated_share(ledger, time_spent.step))
    if before:
        split[str(ledger.stage)] = split.get(str(ledger.stage), 0.0) + before
    ledger = _add(ledger, split, ledger.until + length)
    return replace(
        ledger, stage=Stage.TRAINING, reported=time_spent.seconds or {}, step=max(ledger.step, time_spent.step)
    )


def _gain(ledger: Ledger, time_spent: TimeSpent, length: float) -> Mapping[str, float]:
    """Return the increase of the reported seconds since the last report, by reason.

    If the total has fallen, a new process is counting from 0, and all of its seconds are returned.
    """
    if time_spent.seconds is None:
        return {PRODUCTIVE: length} if ledger.stage is Stage.TRAINING else {}
    if sum(time_spent.seconds.values()) < sum(ledger.reported.values()):
        return time_spent.seconds
    return {reason: max(0.0, spent - ledger.reported.get(reason, 0.0)) for reason, spent in time_spent.seconds.items()}


def _repeated_share(ledger: Ledger, step: int) -> float:
    """Return the share of the steps since the last report that replay an earlier attempt's steps."""
    if ledger.step >= ledger.repeated:
        return 0.0
    if step <= ledger.repeated:
        return 1.0
    return (ledger.repeated - ledger.step) / (step - ledger.step)


def _spread(gain: Mapping[str, float], length: float, repeated: float) -> dict[str, float]:
    """Split `length` in proportion to `gain`, in milliseconds that sum exactly. Replayed steps count as rework."""
    known = sum(gain.values())
    split = {reason: round((1 - repeated) * length * part / known, 3) for reason, part in gain.items()}
    split[Loss.REWORK] = split.get(Loss.REWORK, 0.0) + round(repeated * length, 3)
    largest = max(split, key=lambda reason: split[reason])
    split[largest] += length - sum(split.values())
    return split


def _enter_stage(ledger: Ledger, stage: Stage, now: float) -> Ledger:
    """Return the ledger in a new stage. The time since `ledger.until` is attributed to the previous stage."""
    if stage in (Stage.PENDING, Stage.STARTUP) and ledger.stage in (Stage.RESTART, Stage.TRAINING):
        return ledger  # A restart lasts until training resumes. Replacing one worker does not stop the others.
    if stage is ledger.stage:
        return ledger
    if ledger.stage is Stage.STOPPED:
        return replace(ledger, stage=stage, until=max(ledger.until, now))
    if ledger.stage is not Stage.TRAINING:
        return replace(settled(ledger, now), stage=stage)
    # Unreported time was either lost with the attempt or spent after the last step.
    reason = Loss.RESTART if stage is Stage.RESTART else Loss.SHUTDOWN
    ledger = _add(ledger, {reason: now - ledger.until}, now)
    return replace(ledger, stage=stage, reported={}, step=0, repeated=max(ledger.repeated, ledger.step))


def _add(ledger: Ledger, split: Mapping[str, float], until: float) -> Ledger:
    """Return the ledger with these seconds added. A clock that went backwards changes nothing."""
    total = {**ledger.seconds}
    for reason, length in split.items():
        total[reason] = round(total.get(reason, 0.0) + max(0.0, length), 3)
    return replace(ledger, seconds=total, until=round(max(until, ledger.until), 3))
