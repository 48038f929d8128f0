"""Detect a failure that repeats without progress between restarts, which suggests a bug and not a transient fault."""

from dataclasses import dataclass, replace
from typing import Annotated

from paceline_core.failures.ends import End
from paceline_core.failures.symptoms import HUNG
from paceline_core.lifecycle.limits import Limit, words
from paceline_core.reporting.status_fields import ALWAYS, Time
from paceline_core.spec import TrainingSpec

LEAST_FAILURES = 3  # New pods avoid a node after two failures, so the third shows that the node is not the cause.
SUGGESTED_SECONDS = 1800
# No other node and no later time cures these, if they recur in the same line before the training has made a step.
MISTAKES = (
    *("SyntaxError", "IndentationError", "TabError"),
    *("NameError", "UnboundLocalError"),
    *("ImportError", "ModuleNotFoundError"),
    "AttributeError",
    "TypeError",
)


@dataclass(frozen=True)
class Repetition:
    """The latest error, and how often it has recurred since the training last made progress."""

    error: Annotated[str, "Its exception or exit code, and its line."]  # Such as "KeyError at train.py:12".
    step: Annotated[int, "The step after which it occurred."]
    since: Annotated[Time, "When it first occurred after that step."]
    count: Annotated[int, "Number of times that it has occurred since.", ALWAYS] = 1

    def __str__(self) -> str:
        return f"{self.error} has occurred {self.count} times in a row without a newer step"


def after_failure(spec: TrainingSpec, before: Repetition | None, end: End, now: float) -> Repetition | None:
    """Return the updated `Repetition` after a counted failure, or None if a bug would not repeat this failure."""
    if not end.error:
        return None
    line = end.line if end.is_worker and end.kind != HUNG else ""  # Any process may report a hang first.
    latest = Repetition(f"{end.error} at {line}" if line else end.error, end.step or 0, now)
    if before is None or before.error != latest.error:
        return latest
    # A script that resumes from checkpoints of its own may count from zero, so any other step can be a newer one.
    has_progressed = latest.step > before.step if spec.requires_checkpoints else latest.step != before.step
    return latest if has_progressed else replace(before, count=before.count + 1)


def of_mistake(repetition: Repetition | None, end: End, has_stepped: bool) -> str:
    """Return the sentence that says why a script with an evident mistake is not restarted, or ""."""
    if repetition is None or repetition.count < 2 or has_stepped or end.step or repetition.step:
        return ""
    if not (end.is_worker and end.error in MISTAKES and end.line):
        return ""
    return f"{repetition.error} has occurred twice in a row before the first step, so the script needs a correction"


def deadline(spec: TrainingSpec, repetition: Repetition | None) -> float | None:
    """Return the time from which the same failure ends the training, or None if it never does."""
    limit = spec.run_policy.no_progress_seconds
    return None if limit is None or repetition is None else repetition.since + limit


def without_progress(spec: TrainingSpec, repetition: Repetition | None, now: float) -> str:
    """Return the sentence that says why a training that has just failed again is not restarted, or ""."""
    limit = spec.run_policy.no_progress_seconds
    if limit is None or repetition is None or repetition.count < LEAST_FAILURES or now < repetition.since + limit:
        return ""
    return f"{repetition}, for longer than {words(Limit(limit, 'spec.runPolicy.noProgressSeconds'))}"
