"""Find the first difference between two runs of a script, and its likely cure. The code is pure."""

from dataclasses import dataclass
from enum import Enum

from paceline.recovery.check_files import Records, StepRecord


class Cause(Enum):
    """The part of a run that differs first. The value is the likely cure, if a kill caused the difference."""

    LEARNING_RATE = (
        "register the scheduler with paceline.state(scheduler=scheduler). If the script computes the rate itself, "
        "use the step of paceline.steps(), or keep the rate's inputs in a dict that you pass to paceline.state()"
    )
    BATCH = (
        "register what chooses or augments the batches, as in paceline.state(sampler=sampler, generator=generator), "
        "or read them through paceline.shard(). A DataLoader's sampler must not count epochs itself: pass it the "
        "loop's epoch with set_epoch(). Random augmentation in a DataLoader's own processes never repeats exactly"
    )
    WEIGHTS = (
        "a variable that outlasts a step, such as a counter, started again. Keep it in a dict or dataclass that you "
        "pass to paceline.state(), or count with paceline.steps(). Register any GradScaler or weight average too"
    )
    STEPS = (
        "the variables that end the loop, such as a step or patience counter, started again. Loop with "
        "paceline.steps() or paceline.epochs(), or keep them in a dict that you pass to paceline.state()"
    )
    FINAL_WEIGHTS = (
        "the script loads weights after its last step, such as the best ones or an average. Keep them, and the loss "
        "that selects them, in a dict that you pass to paceline.state()"
    )


@dataclass(frozen=True)
class Difference:
    """The first difference of a run from the reference."""

    cause: Cause
    text: str


def first_different_step(reference: Records, other: Records) -> Difference | None:
    """Compare the steps that both runs recorded. A worker has no record of a step that its replacement replayed.

    Inputs only explain different weights, because a resumed script need not repeat passes that train nothing.
    """
    for step in sorted(reference.keys() & other.keys()):
        workers = sorted(reference[step].keys() & other[step].keys())
        if difference := _compare_step(step, [(reference[step][worker], other[step][worker]) for worker in workers]):
            return difference
    return None


def different_end(reference: Records, other: Records, has_same_weights: bool) -> Difference | None:
    """Compare the lengths and results of two runs that succeeded. The other run is stopped one step late."""
    expected = max(reference, default=0)
    made = max(other, default=0)
    if made > expected:
        return Difference(Cause.STEPS, f"the script continues after step {expected}, where it should end")
    if made < expected:
        return Difference(Cause.STEPS, f"the script ends after {made} of {expected} steps")
    if not has_same_weights:
        return Difference(Cause.FINAL_WEIGHTS, "all steps are the same, but the final weights differ")
    return None


def _compare_step(step: int, pairs: list[tuple[StepRecord, StepRecord]]) -> Difference | None:
    for expected, found in pairs:
        if found.learning_rates != expected.learning_rates:
            rates = f"{found.learning_rates} instead of {expected.learning_rates}"
            return Difference(Cause.LEARNING_RATE, f"in step {step}, worker-{found.worker}'s learning rate is {rates}")
    if all(found.weights == expected.weights for expected, found in pairs):
        return None
    for expected, found in pairs:
        if found.inputs != expected.inputs:
            return Difference(Cause.BATCH, f"in step {step}, worker-{found.worker} trains on another batch")
    return Difference(Cause.WEIGHTS, f"after step {step}, the weights differ, with the same batches and learning rates")
