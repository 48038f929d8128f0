"""The evidence that the probe reports about a script's own progress: where it started, and when it has saved.

Only rank 0 reports it. `resume.py` compares it with the earlier attempts. Steps are counted from
the start of the process, unless they are a counter of the script.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from paceline_core import lazy_bounds as bounds
from paceline_core.backports import StrEnum

CONTINUES_RUN = "PACELINE_CONTINUES_RUN"  # A variable; see `StartEvidence.continues_run`.
MAX_SAVES = 5  # The latest ones are kept.
WARNING_LENGTH = 400
MAX_SLOW_LINES = 3
LOCATION_LENGTH = 160
LEAST_SECONDS = 30.0  # Between two saves that Paceline makes or advises.
TIME_SHARE = 0.01  # Of the training's time, which they may cost.
WRITING_THREAD = "keep-progress-write"  # It writes the files of an extra save.
STAGING_PREFIX = "paceline-staged-"  # Of the folder in which `runPolicy.keepProgress` stages its extra saves.


class Framework(StrEnum):
    """A training framework that counts the steps."""

    TRAINER = "Trainer"
    LIGHTNING = "Lightning"
    DEEPSPEED = "DeepSpeed"


@dataclass(frozen=True)
class StartEvidence:
    """The state of a script just before its first step. A counter is None if the script has none."""

    id: bounds.Token  # Random, to tell this start from any other.
    weights: bounds.Token = ""  # A checksum of some of the weights.
    framework: bounds.Text = ""
    framework_step: bounds.Count | None = None
    optimizer_step: bounds.Count | None = None
    scheduler_step: bounds.Count | None = None  # Only of a scheduler that was seen to advance once in each step.
    awaits_scheduler: bool = False  # A restored scheduler may count steps or epochs, which the next steps will show.
    has_optimizer_state: bool | None = None  # None if the optimizer keeps no state.
    has_scaler: bool = False  # An optimizer does not count the steps that a GradScaler skips.
    may_have_loaded: bool = True  # False only if the probe has watched from the start, and has seen no weights loaded.
    previous_steps: bounds.Count | None = None  # Of the process that had this rank before its launcher restarted it.
    batch: bounds.Token = ""  # A checksum of the model's first inputs.
    continues_run: bool = False  # The training was asked to resume an earlier one, and has got its files.
    handles_sigterm: bool = False


@dataclass(frozen=True)
class SeenSave:
    """One call of the script that has written its weights."""

    step: bounds.Count
    seconds_ago: bounds.Seconds
    weights: bounds.Token = ""
    path: bounds.Text = ""  # It is empty if the script wrote to a buffer or a URL.
    is_on_own_disk: bool = False  # In a container, the path is on no volume that outlives it.
    is_in_working_directory: bool = False
    seconds: bounds.Seconds = 0.0  # From the beginning of its first call to the end of its last.
    next_batch: bounds.Token = ""  # A checksum of the model's next inputs, unless they began a pass over the data.


@dataclass(frozen=True)
class Keeping:
    """The state of `runPolicy.keepProgress` in a rank."""

    is_stopping: bool = False  # The ranks are agreeing on a step, or saving at it.
    warning: Annotated[str, bounds.Meta(max_length=WARNING_LENGTH)] = ""  # Why a stop loses steps, or has lost some.
    extra_save: bounds.Text = ""  # The name of the latest one that is stored, which is a part of its path.
    copied: bounds.Text = ""  # The path of the latest one that was made, and the pause for it.
    copy_seconds: bounds.Seconds = 0.0


@dataclass(frozen=True)
class ScriptProgress:
    """One report about the script. Each repeats all that is known, so a lost one does no harm."""

    start: StartEvidence
    total_steps: bounds.Count | None = None  # In the framework's numbering.
    has_stages: bool = False  # The framework has begun to count again, as for a second call of train().
    saves: Annotated[tuple[SeenSave, ...], bounds.Meta(max_length=MAX_SAVES)] = ()
    keeping: Keeping | None = None
