"""Put the start of a script, and its unsaved work, into the same words for every view."""

from paceline_core.diagnosis.attempt_progress import StepOrigin, Unsaved
from paceline_core.diagnosis.ledger import ScriptStart
from paceline_core.reporting.durations import duration

UNKNOWN_STEP = "began at an unknown step, so its steps count from its own start"


def began(origin: str, first_step: int) -> str:
    """Return the predicate of a sentence about where an attempt began, or "" for a new training."""
    phrases: dict[str, str] = {
        StepOrigin.NEW: "",
        StepOrigin.RESUMED: f"resumed at step {first_step:,}",
        StepOrigin.STARTED_OVER: f"started over at step {first_step:,}",
    }
    return phrases.get(origin, UNKNOWN_STEP)


def repeated(start: ScriptStart) -> str:
    """Return the number of steps that a start repeats, as a noun phrase, or "" if that is unknown."""
    count = start.repeated_steps
    if count is None or (start.may_repeat_more and not count):
        return ""
    return f"{'at least ' * start.may_repeat_more}{count:,} repeated step{'' if count == 1 else 's'}"


def kept(start: ScriptStart) -> str:
    """Return a predicate that says that the start before has saved its very last step, or "" unless that is certain."""
    has_lost_nothing = start.origin is StepOrigin.RESUMED and start.repeated_steps == 0 and not start.may_repeat_more
    return f"saved at step {start.first_step:,}, and lost no step" if has_lost_nothing else ""


def restart(start: ScriptStart) -> str:
    """Return a clause about where an attempt began, and how many steps it repeats."""
    return ", with ".join(
        filter(None, (f"attempt {start.attempt} {began(start.origin, start.first_step)}", repeated(start)))
    )


def unsaved(work: Unsaved) -> str:
    """Describe the work since the last completed save."""
    amount = f"{work.steps:,} step{'' if work.steps == 1 else 's'} and {duration(work.seconds)}"
    if work.last_save is None:
        return f"no save was seen in this attempt's {amount}"
    disk = ", which is on a pod's own disk and is lost with that pod" if work.is_on_pod_disk else ""
    cost = "" if work.save_cost is None else f"; saves take {work.save_cost:.1%} of the time"
    advice = f", and one every {work.advised_steps:,} steps would take at most 1%" if work.advised_steps else ""
    return f"{amount} since the last save, at step {work.last_save:,}{disk}{cost}{advice}"
