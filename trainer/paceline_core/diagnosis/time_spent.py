"""Turn a training's /status or its final summary into a report for the ledger. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from paceline_core.diagnosis.attempt_progress import AttemptProgress, StepOrigin
from paceline_core.diagnosis.goodput import Loss
from paceline_core.status import GoodputStatus, Status, Summary

PRODUCTIVE = "productive"
GREATEST_SECONDS = 1e11  # Limit for a timestamp (the year 5138) or a sum of durations.
UNTIL_FIRST_STEP = (Loss.PENDING, Loss.STARTUP)
DELIVERY_SECONDS = 5.0  # A step reaches the control server within this time.


@dataclass(frozen=True)
class TimeSpent:
    """A training's own report of its time and its steps since the first step of its latest start."""

    seconds: Mapping[str, float] | None  # By reason. None if it is training but reports no breakdown.
    progress: AttemptProgress
    at: float | None  # On the ledger's clock. None for a last report, which was written at an unknown earlier time.
    attempt: int = 0

    @classmethod
    def of(cls, report: Status | Summary, at: float | None, attempt: int = 0) -> Self:
        """Convert a report. Pending and startup time is left out, because the ledger measures it."""
        if report.progress is not None:
            return cls.of_progress(report.progress, report.goodput, at, attempt)
        # The training has made no step, or is not measured.
        return cls(
            _seconds(report.goodput), AttemptProgress(origin=StepOrigin.UNKNOWN, step=report.version), at, attempt
        )

    @classmethod
    def of_progress(
        cls, progress: AttemptProgress, goodput: GoodputStatus | None, at: float | None, attempt: int = 0
    ) -> Self:
        """Return the report of a start whose time between its first and last step is divided as in `goodput`."""
        shares = {reason: part for reason, part in (_seconds(goodput) or {}).items() if reason != Loss.SHUTDOWN}
        total = round(progress.seconds, 3)
        # The goodput lags behind the steps. An outage is no share of the steps since then, so it is not scaled.
        outage = min(total, shares.pop(Loss.RESTART, 0.0))
        known = sum(shares.values())
        seconds = {reason: round((total - outage) * part / known, 3) for reason, part in shares.items()}
        seconds |= {str(Loss.RESTART): outage} if outage else {}
        largest = max(seconds, key=seconds.__getitem__, default=PRODUCTIVE)
        seconds[largest] = round(seconds.get(largest, 0.0) + total - sum(seconds.values()), 3)
        return cls(seconds, progress, at, attempt)

    @property
    def has_times(self) -> bool:
        """Return True if the report shows by itself that steps were made."""
        return bool(self.seconds)

    @property
    def begun(self) -> bool:
        """Return True if the report shows that all workers are training, or has no times that would show it."""
        return self.seconds is None or self.has_times

    @property
    def is_complete(self) -> bool:
        """Return True if no later step can be on its way, or have been lost."""
        is_over = self.at is None or self.progress.idle_seconds >= DELIVERY_SECONDS
        return is_over and not self.progress.is_cut_off


def _seconds(goodput: GoodputStatus | None) -> dict[str, float] | None:
    if goodput is None:
        return None
    seconds = {str(reason): goodput.lost.get(reason, 0.0) for reason in Loss} | {PRODUCTIVE: goodput.productive}
    if not all(0 <= value <= GREATEST_SECONDS for value in seconds.values()):
        return None
    rounded = {reason: round(value, 3) for reason, value in seconds.items() if reason not in UNTIL_FIRST_STEP}
    return {reason: value for reason, value in rounded.items() if value}
