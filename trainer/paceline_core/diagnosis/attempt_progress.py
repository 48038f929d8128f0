"""The progress that one start of a script has made, as its control server reports it in /status.

A *start* is one launch of the script's processes. An attempt has several if its command restarts them itself, as
torchrun does with --max-restarts, or if it runs several programs.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

from paceline_core.bounds import Count, Number, Seconds, Token
from paceline_core.diagnosis.script_progress import LOCATION_LENGTH, MAX_SAVES, MAX_SLOW_LINES


class StepOrigin(StrEnum):
    """The answer to the question of where a start has begun."""

    NEW = "New"  # At step 0, with no earlier work to continue.
    RESUMED = "Resumed"
    STARTED_OVER = "StartedOver"
    UNKNOWN = "Unknown"  # Its steps are then counted from its own beginning.


@dataclass(frozen=True)
class SavedWeights:
    """One save, by which a later start is recognized."""

    step: Annotated[Count, "The step after which it was made."]
    checksum: Annotated[Token, "A checksum of a few of its weights."]
    next_batch: Annotated[Token, "A checksum of the next batch, unless that began a pass over the data."] = ""
    next_loss: Annotated[Number | None, "The loss of the next step."] = None
    next_rate: Annotated[Number | None, "The learning rate of the next step."] = None
    loss_noise: Annotated[Number | None, "The mean change of the loss from one of the last steps to the next."] = None


@dataclass(frozen=True)
class SlowLine:
    """One line of the user's code in which rank 0 has spent time before its first step ended."""

    location: Annotated[str, Meta(max_length=LOCATION_LENGTH), "Its file, line and function."]
    seconds: Annotated[Seconds, "Time spent in it, and in the libraries that it calls."]


SlowLines = Annotated[tuple[Annotated[SlowLine, "One line."], ...], Meta(max_length=MAX_SLOW_LINES)]


class Unsaved(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The work since the last completed save, which a stop would lose."""

    steps: Count
    seconds: Seconds
    last_save: Count | None = None  # Its step. None if none was seen, and then the work counts from the start.
    is_on_pod_disk: bool = False  # That save is deleted with its pod.
    save_cost: Number | None = None  # The share of the time for which the latest saves have paused the training.
    advised_steps: Count | None = None  # Between saves, for a loop that could afford far more of them.


class AttemptProgress(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The report on the latest start, from its first step on. Steps are the script's own unless `origin` is Unknown."""

    id: Token = ""  # It is empty with paceline.distribute(), where an attempt has only one start.
    origin: str
    first_step: Count = 0  # The step from which it continues.
    # The same point in the numbering of the start before, or None if the two cannot be compared.
    resumed_from: Count | None = None
    previous_step: Count | None = None  # The last step of the start before, if that was in the same attempt.
    step: Count = 0
    seconds: Seconds = 0.0  # From the end of its first step to the end of its last.
    idle_seconds: Seconds = 0.0  # Since then.
    checksum: Token = ""  # Of its weights before the first step.
    batch: Token = ""  # A checksum of its first batch.
    saves: Annotated[tuple[SavedWeights, ...], Meta(max_length=MAX_SAVES)] = ()
    has_stages: bool = False  # Its framework has begun to count again, while `step` continues.
    is_cut_off: bool = False  # Its processes were killed, and may have made steps after `step`.
    is_stopping: bool = False  # Its ranks are saving before a stop, with `runPolicy.keepProgress`.
    handles_sigterm: bool = False  # The script has a handler of its own, which may save.
    unsaved: Unsaved | None = None
    slow_lines: SlowLines = ()  # Slowest first.
