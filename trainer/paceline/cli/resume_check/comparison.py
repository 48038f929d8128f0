"""Find the first difference between two runs of a script, and suggest a fix. Pure."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum

from paceline.training.recovery.check_files import KeptValue, Kind, Records, StepRecord

SHOWN = 4  # Names in a list.
KINDS: dict[Kind, str] = {"state": "registered state", "report": "reported values", "file": "the tensors in files"}


class DifferingPart(Enum):
    """The part of a run that differs first. Each value is the likely fix, if a kill caused the difference."""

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
        "pass to paceline.state(), or count with paceline.steps(). Register any GradScaler or weight average too, "
        "and copy any starting weights before paceline.distribute()"
    )
    OTHER_MODULE = (
        "make a copy of the starting model before paceline.distribute(), which loads the trained weights in a resume. "
        "Pass a module that changes during the training to paceline.state()"
    )
    STATE = (
        "register the variables that it is computed from too, and change it only inside a loop over paceline.steps() "
        "or paceline.epochs()"
    )
    REPORT = "keep what it is computed from, such as a sum and a count, in a dict that you pass to paceline.state()"
    FILE = (
        "write the file only `if not paceline.replaying()`, because repeated code sees newer weights. Pass what it "
        "holds, and what decides when it is written, such as a best loss, to paceline.state()"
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

    cause: DifferingPart
    text: str


class StableResults:
    """The results, other than weights, on which two uninterrupted runs agree.

    Results that vary anyway, such as times, are not compared.
    """

    def __init__(self, first: Sequence[KeptValue], second: Sequence[KeptValue]) -> None:
        self._values = _newest(first)
        self._unstable = {(each.kind, each.name) for each in {*self._values.values()} ^ {*_newest(second).values()}}
        self._stable = {(each.kind, each.name) for each in first} - self._unstable
        # A kind whose names vary, such as files that are named after the time, has new ones in every run.
        self._open_kinds = {each.kind for key, each in _newest(second).items() if key not in self._values}

    @property
    def has_files(self) -> bool:
        """Return True if any file is compared."""
        return any(kind == "file" for kind, _ in self._stable)

    def compared(self) -> list[str]:
        """Describe each kind of result that is compared."""
        return _described((kind, name.partition("[")[0] if kind == "state" else name) for kind, name in self._stable)

    def not_compared(self) -> list[str]:
        """Describe the results that are not compared, because they differ even between two uninterrupted runs."""
        return _described(self._unstable)

    def difference(self, values: Sequence[KeptValue], is_whole_run: bool = True) -> Difference | None:
        """Return the first difference between a run's results and the baseline, or None.

        Replayed steps report no values, and only a run from the start has to write every file.
        """
        found = _newest(values)
        for key, each in sorted((self._values | found).items()):
            expected = self._values.get(key)
            if (each.kind, each.name) in self._unstable or expected == found.get(key):
                continue
            if expected is None and each.kind in self._open_kinds:
                continue
            if each.kind == "state":
                return Difference(
                    DifferingPart.STATE, f"at the end, worker-{each.worker}'s registered {each.name} differs"
                )
            if each.kind == "report" and expected and key in found:
                reported = f"{each.name}={each.value} instead of {expected.value}"
                return Difference(
                    DifferingPart.REPORT, f"after step {each.step}, worker-{each.worker} reports {reported}"
                )
            if each.kind == "file" and key in found:
                problem = "holds other tensors" if expected else "is not written by an undisturbed run"
                return Difference(DifferingPart.FILE, f"the file {each.name} {problem}")
            if each.kind == "file" and is_whole_run:
                return Difference(DifferingPart.FILE, f"the file {each.name} is not written, or cannot be read")
        return None


def _newest(values: Iterable[KeptValue]) -> dict[tuple[int, int, str, int], KeptValue]:
    """Return the last record of each result, under a key that sorts likely causes before their effects."""
    return {(list(KINDS).index(each.kind), each.step, each.name, each.worker): each for each in values}


def _described(results: Iterable[tuple[Kind, str]]) -> list[str]:
    distinct = sorted(set(results))
    texts = []
    for kind, title in KINDS.items():
        if names := [name for own, name in distinct if own == kind]:
            more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
            texts.append(f"{title} ({', '.join(names[:SHOWN])}{more})")
    return texts


def first_different_step(reference: Records, other: Records) -> Difference | None:
    """Return the first step at which two runs differ, or None. Only the steps that both runs recorded are compared.

    A worker has no record of a step that its replacement replayed. Different inputs are reported only as the cause of
    different weights, because a resumed script need not repeat passes that train nothing.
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
        return Difference(DifferingPart.STEPS, f"the script continues after step {expected}, where it should end")
    if made < expected:
        return Difference(DifferingPart.STEPS, f"the script ends after {made} of {expected} steps")
    if not has_same_weights:
        return Difference(DifferingPart.FINAL_WEIGHTS, "all steps are the same, but the final weights differ")
    return None


def _compare_step(step: int, pairs: list[tuple[StepRecord, StepRecord]]) -> Difference | None:
    for expected, found in pairs:
        if found.learning_rates != expected.learning_rates:
            rates = f"{found.learning_rates} instead of {expected.learning_rates}"
            return Difference(
                DifferingPart.LEARNING_RATE, f"in step {step}, worker-{found.worker}'s learning rate is {rates}"
            )
    if all(found.weights == expected.weights for expected, found in pairs):
        return None
    for expected, found in pairs:
        if {*found.other_modules} - {*expected.other_modules}:
            module = "a module that is not distributed has other weights"
            return Difference(DifferingPart.OTHER_MODULE, f"in step {step}, {module} on worker-{found.worker}")
        if found.inputs != expected.inputs:
            return Difference(DifferingPart.BATCH, f"in step {step}, worker-{found.worker} trains on another batch")
    return Difference(
        DifferingPart.WEIGHTS, f"after step {step}, the weights differ, with the same batches and learning rates"
    )
