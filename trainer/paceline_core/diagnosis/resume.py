"""Decide where a script that Paceline only measures has started, and warn of work that is lost or at risk. Pure.

The evidence counts in this order:

1. The weights equal those of a save that was seen. That shows which of the earlier steps they hold, however the script
   counts.
2. The weights equal those with which the training began.
3. The script has restored a counter: its framework's, its optimizer's or its scheduler's.
4. Its framework is at step 0, or it has loaded nothing.

Anything else is unknown.
"""

import math
from typing import NamedTuple

from paceline_core.diagnosis.attempt_progress import SavedWeights, StepOrigin
from paceline_core.diagnosis.health import HealthReason, HealthWarning
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.diagnosis.script_progress import Framework, StartEvidence
from paceline_core.lifecycle import limits
from paceline_core.reporting.durations import duration

HOW_TO_RESUME: dict[str, str] = {
    Framework.TRAINER: "set runPolicy.keepProgress, or call trainer.train(resume_from_checkpoint=True) if output_dir "
    "has a checkpoint",
    Framework.LIGHTNING: "set runPolicy.keepProgress, or use ModelCheckpoint(dirpath=..., save_last=True) and "
    'trainer.fit(ckpt_path="last")',
    Framework.DEEPSPEED: "call engine.load_checkpoint(FOLDER) before the first step",
    "": "load the newest checkpoint before the first step: the model's state, the optimizer's and the step",
}
HOW_TO_RESTORE_OPTIMIZER: dict[str, str] = {
    Framework.TRAINER: "resume with trainer.train(resume_from_checkpoint=...), and leave save_only_model off",
    Framework.LIGHTNING: "resume with trainer.fit(ckpt_path=...), and leave save_weights_only off",
    Framework.DEEPSPEED: "resume with engine.load_checkpoint(FOLDER), and leave load_optimizer_states on",
    "": "save optimizer.state_dict() with the weights, and load it too",
}
WITH_HANDLER = "with runPolicy.keepProgress, a SIGTERM handler can also save before a stop"
PATH_LENGTH = 120
LOSS_NOISES = 4  # A repeated step's loss may exceed the earlier one by this many of its usual changes.
RATE_TOLERANCE = 1e-3


class FirstStep(NamedTuple):
    """The loss and the learning rate of the first step after a start or a save, as far as they are known."""

    loss: float | None = None
    rate: float | None = None
    loss_noise: float | None = None  # See `SavedWeights`.


class StartingPoint(NamedTuple):
    """The point at which a script has started. The fields are those of `AttemptProgress`."""

    origin: StepOrigin
    first_step: int = 0
    resumed_from: int | None = None


def judge(start: StartEvidence, earlier: Ledger | None) -> StartingPoint | None:
    """Return where a script has started, or None if its next steps will show that.

    `earlier` is the training's ledger, or None if there were earlier attempts but nothing is known about them.
    """
    previous = earlier.latest if earlier else None
    if previous is not None and previous.id == start.id:  # A replaced coordinator sees the same start again.
        return StartingPoint(previous.origin, previous.first_step)
    counter = _counter(start)
    if earlier is not None and (saved_step := _saved_step(start, earlier)) is not None:
        return _at_save(
            start, counter, saved_step, has_own_steps=bool(previous and previous.origin != StepOrigin.UNKNOWN)
        )
    if counter is None and start.awaits_scheduler:
        return None
    if earlier is None:
        return StartingPoint(StepOrigin.RESUMED, counter) if counter else StartingPoint(StepOrigin.UNKNOWN)
    if previous is not None:
        is_comparable = previous.origin != StepOrigin.UNKNOWN and not previous.has_stages
        found = _after_restart(start, counter, earlier)
        return (
            found._replace(resumed_from=found.first_step)
            if is_comparable and found.origin != StepOrigin.UNKNOWN
            else found
        )
    if counter:
        return StartingPoint(StepOrigin.RESUMED, counter, counter)
    # A state without a counter, such as a momentum, shows a resume but not its step.
    is_unknown = counter is None and (start.has_optimizer_state or earlier.reached_step)
    return StartingPoint(StepOrigin.UNKNOWN) if is_unknown else StartingPoint(StepOrigin.NEW)


def _counter(start: StartEvidence) -> int | None:
    """Return the script's step according to its counters, or None if none of them is sure to hold it."""
    if start.framework_step is not None:
        return start.framework_step
    if start.optimizer_step and not start.has_scaler:
        return start.optimizer_step
    # A scheduler that only follows the updates has missed the skipped steps too.
    is_ahead = start.scheduler_step is not None and start.scheduler_step > (start.optimizer_step or 0)
    return start.scheduler_step if is_ahead else None


def _saved_step(start: StartEvidence, earlier: Ledger) -> int | None:
    """Return the step of the save whose weights the script has, unless the same weights belong to several steps."""
    steps = {each.step for each in earlier.saves if each.checksum == start.weights}
    return steps.pop() if len(steps) == 1 and start.weights != earlier.first_checksum else None


def _at_save(start: StartEvidence, counter: int | None, saved_step: int, has_own_steps: bool) -> StartingPoint:
    if start.framework_step is None and has_own_steps:
        return StartingPoint(StepOrigin.RESUMED, saved_step, saved_step)
    return StartingPoint(StepOrigin.UNKNOWN if counter is None else StepOrigin.RESUMED, counter or 0, saved_step)


def _after_restart(start: StartEvidence, counter: int | None, earlier: Ledger) -> StartingPoint:
    """Return where a script has started whose weights are not those of a known save."""
    beginning = earlier.first_step
    has_first_weights = bool(start.weights) and start.weights == earlier.first_checksum
    step = beginning if counter is None and has_first_weights else counter
    if step:
        # A training that began at a checkpoint is right to return to it, until it has saved a later one.
        has_ignored_saves = step == beginning and any(each.step > step for each in earlier.saves)
        return StartingPoint(StepOrigin.STARTED_OVER if has_ignored_saves else StepOrigin.RESUMED, step)
    # A script that saves in a way that is not seen, and has no counter, may also load in such a way.
    has_loaded_nothing = not start.may_have_loaded and (start.has_optimizer_state is False or bool(earlier.saves))
    return StartingPoint(StepOrigin.STARTED_OVER if step == 0 or has_loaded_nothing else StepOrigin.UNKNOWN)


def warnings(
    start: StartEvidence, resume: StartingPoint, earlier: Ledger, last_step: int, keeps_progress: bool = False
) -> list[HealthWarning]:
    """Return the warnings about what a start has lost. `last_step` is that of the start before."""
    if resume.origin is StepOrigin.STARTED_OVER:
        return [
            HealthWarning(HealthReason.STARTED_OVER, _started_over(start, resume, earlier, last_step, keeps_progress))
        ]
    step = resume.resumed_from
    if step and step != earlier.first_step and start.has_optimizer_state is False:
        cure = HOW_TO_RESTORE_OPTIMIZER.get(start.framework, HOW_TO_RESTORE_OPTIMIZER[""])
        problem = f"the script restored the weights of step {step:,}, but not its optimizer's state"
        lost = _work(step - earlier.first_step, earlier)
        return [HealthWarning(HealthReason.OPTIMIZER_NOT_RESTORED, f"{problem}, which had taken {lost}; {cure}")]
    return []


def differences(start: StartEvidence, first: FirstStep, step: int | None, earlier: Ledger) -> list[HealthWarning]:
    """Return a warning, in a list, if a start that has resumed at `step` does not repeat the earlier one.

    Another batch or another loss alone shows nothing, because of random augmentation and dropout. Nor do other weights
    alone, because a script may save an average, or in a lower precision.
    """
    save = next((each for each in reversed(earlier.saves) if each.step == step), None)
    if save is None or save.step == earlier.first_step:
        return []
    found = []
    if save.checksum and start.weights and save.checksum != start.weights:
        if start.weights == earlier.first_checksum:
            found.append("its weights are those with which the training began: load the model's state too")
        elif save.next_batch in ("", start.batch) and _is_worse(first.loss, save):
            losses = f"{first.loss:.4g} instead of {save.next_loss:.4g}"
            found.append(f"its weights are not the saved ones, and its first loss is {losses}: load all of them")
    if start.batch and start.batch == earlier.first_batch and save.next_batch not in ("", start.batch):
        found.append("its data begins again with the training's first batch: skip the batches that it has read")
    if (
        first.rate is not None
        and save.next_rate is not None
        and not math.isclose(first.rate, save.next_rate, rel_tol=RATE_TOLERANCE)
    ):
        rates = f"{first.rate:.4g} instead of {save.next_rate:.4g}"
        found.append(f"its first learning rate is {rates}: unless you have changed it, load the scheduler's state too")
    message = f"the script resumed at step {save.step:,}, but {'; and '.join(found)}"
    return [HealthWarning(HealthReason.RESUME_DIFFERS, message)] if found else []


def _is_worse(loss: float | None, save: SavedWeights) -> bool:
    if loss is None or save.next_loss is None or not save.loss_noise:
        return False
    return loss > save.next_loss + LOSS_NOISES * save.loss_noise


def of_first_start(start: StartEvidence, resume: StartingPoint) -> list[HealthWarning]:
    """Return a warning, in a list, if a training that should resume an earlier one has certainly not done so."""
    is_new = resume.origin is StepOrigin.NEW and (start.framework_step == 0 or not start.may_have_loaded)
    if not (start.continues_run and is_new):
        return []
    message = (
        "the script started over at step 0, although this training should resume an earlier one, whose stored files "
        "stay unchanged. runPolicy.keepProgress resumes only a training with the same weights, data and settings; to "
        "continue with other settings, use --branch instead of --resume"
    )
    return [HealthWarning(HealthReason.STARTED_OVER, message)]


def _started_over(
    start: StartEvidence, resume: StartingPoint, earlier: Ledger, last_step: int, keeps_progress: bool
) -> str:
    lost = "its earlier steps"
    if resume.resumed_from is not None:
        lost = _work(max(0, last_step - resume.resumed_from), earlier)
    saves = [each.step for each in earlier.saves if each.step > resume.first_step]
    why = f"It did not load its save of step {saves[-1]:,}" if saves else "No save of it was seen"
    cure = HOW_TO_RESUME.get(start.framework, HOW_TO_RESUME[""])
    problem = f"the script started over at step {resume.first_step:,}, and lost {lost}"
    if keeps_progress and "keepProgress" in cure:
        return (
            f"{problem}. {why}; if runPolicy.keepProgress had a save, the warning ProgressNotKept says why it is unused"
        )
    cure += "" if keeps_progress or "keepProgress" in cure else f"; {WITH_HANDLER}"
    return f"{problem}. {why}; to resume, save to a disk that survives a restart, and {cure}"


def _work(steps: int, earlier: Ledger) -> str:
    """Describe a number of steps, with their duration at the latest known speed."""
    text = f"{steps:,} step{'' if steps == 1 else 's'}"
    seconds = next((each.step_seconds for each in reversed(earlier.starts) if each.step_seconds), None)
    return text if seconds is None else f"{text} ({duration(steps * seconds)} of training)"


def slow_save(save_seconds: float, step_seconds: float, grace: float) -> list[HealthWarning]:
    """Return a warning, in a list, if a step and a save like the measured ones do not fit into the grace period."""
    if step_seconds + save_seconds <= limits.to_end(grace):
        return []
    problem = (
        f"a save took {duration(save_seconds)} and a step takes {duration(step_seconds)}, so runPolicy.keepProgress "
        f"may not save within the grace period of {grace:g} s"
    )
    cure = f"set terminationGracePeriodSeconds to at least {math.ceil(2 * (step_seconds + save_seconds))}"
    return [HealthWarning(HealthReason.SAVE_TOO_SLOW, f"{problem}; {cure}")]


def save_on_pod_disk(path: str) -> HealthWarning:
    """Return the warning about a save that is deleted with its pod."""
    shown = path if len(path) <= PATH_LENGTH else f"...{path[-PATH_LENGTH:]}"
    return HealthWarning(
        HealthReason.SAVE_ON_POD_DISK,
        f"the script saves to {shown}, which is on its pod's own disk, so a drain, a suspension or a lost node loses "
        "that checkpoint; unless the script copies it elsewhere, save to a persistent volume that all workers mount",
    )
