"""Make the runs of `paceline check-resume` in order, and print a verdict on each."""

import shutil
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from paceline.checkpoint.storage.checkpoint_folder import FOLDER
from paceline.recovery.check_files import CheckPlan
from paceline.resume_check.comparison import Cause, Difference, different_end, first_different_step
from paceline.resume_check.trials import Trial, Trials
from paceline.terminal import standard_streams
from paceline.terminal.text import printable, printable_lines
from paceline_core.errors import SpecError
from paceline_core.resource import MAX_COUNT
from paceline_core.timeouts import Timeouts

FAILED = 1
LEAST_STEPS = 10
STEPS_AFTER_CHECKPOINT = 4  # The fewest that leave room for a kill, and for a step after it.
LONGEST = 2000  # Characters printed per line.
TRACEBACK_LINES = 20
SEED = (
    "seed every generator before the script uses it: torch.manual_seed(0), random.seed(0), numpy.random.seed(0), and "
    "its own. On a GPU, also call torch.use_deterministic_algorithms(True)"
)


@dataclass(frozen=True)
class Disturbance:
    """The way in which one run loses a worker."""

    name: str
    victim: int
    restarts_all: bool = False


class ResumeCheck:
    """One check of a script, whose runs get subfolders of `folder`."""

    def __init__(self, file: Path, written: str, max_steps: int, timeouts: Timeouts, folder: Path) -> None:
        self._start = time.monotonic()
        self._trials = Trials(file, written, timeouts, self._show)
        self._max_steps = max_steps
        self._folder = folder
        last = self._trials.world_size - 1
        self._disturbances = [
            *(Disturbance(f"worker-{victim} killed", victim) for victim in sorted({0, last})),
            Disturbance("all restarted", last, restarts_all=True),
        ]
        self._runs = 0

    def is_exact(self) -> bool:
        """Make the runs, and return True if all are exact. Raises SpecError or KeyboardInterrupt."""
        self._show("the script runs several times and writes its own output files each time; checkpoints are temporary")
        if self._trials.changes:
            self._show(f"running {' and '.join(self._trials.changes)}, so that an exact resume is possible")
        reference = self._run("undisturbed", self._max_steps)
        if _print_failure("undisturbed", reference):
            return False
        if reference.steps < LEAST_STEPS:
            raise SpecError([f"the script made {reference.steps} optimizer steps; the check needs {LEAST_STEPS}"])
        last_step = min(self._max_steps, reference.steps + 1)
        again = self._run("undisturbed again", last_step)
        if _print_failure("undisturbed again", again):
            return False
        if difference := _difference(reference, again):
            _print(f"undisturbed again: {difference.text}")
            _print(f"The script is not deterministic, so its resume cannot be checked. Likely cure: {SEED}.")
            return False
        _print(f"undisturbed twice: the same {reference.steps} steps")
        verdicts = [self._check(disturbance, reference, last_step) for disturbance in self._disturbances]
        if reference.steps == self._max_steps:
            _print(f"The runs stopped after {self._max_steps} steps; raise --steps to check the rest of the script.")
        _print("The script resumes exactly." if all(verdicts) else "The script does not resume exactly.")
        return all(verdicts)

    def _check(self, disturbance: Disturbance, reference: Trial, last_step: int) -> bool:
        name = disturbance.name
        checkpoint = checkpoint_step(reference)
        trial = self._run(name, last_step, checkpoint, disturbance)
        if difference := _difference(reference, trial):
            _print(f"{name}: {difference.text}")
            _print(f"  Likely cure: {difference.cause.value}.")
            return False
        if _print_failure(name, trial):
            if trial.was_killed and "paceline." not in trial.result["error"]["message"]:
                _print(f"  Likely cure: {Cause.WEIGHTS.value}.")
            return False
        restarts = trial.result["restarts"]
        if not trial.was_killed or any(not restart["alone"] and restart["step"] is None for restart in restarts):
            why = trial.save_error or "the script ended first; raise --steps"
            _print(f"{name}: the checkpoint of step {checkpoint} was not saved before the kill: {why}")
            return False
        is_replaced = all(restart["alone"] for restart in restarts)
        recovery = "it was replaced alone" if is_replaced else f"all resumed from step {restarts[-1]['step']}"
        _print(f"{name}: exact; {recovery}")
        return True

    def _run(
        self, name: str, last_step: int, checkpoint: int = MAX_COUNT, disturbance: Disturbance | None = None
    ) -> Trial:
        self._runs += 1
        self._show(f"run {self._runs} of {2 + len(self._disturbances)}: {name}")
        plan = CheckPlan(
            folder=self._folder / name.replace(" ", "-"),
            last_step=last_step,
            victim=disturbance.victim if disturbance else None,
            restarts_all=disturbance is not None and disturbance.restarts_all,
        )
        trial = self._trials.run(plan, checkpoint)
        # Only the logs are of use afterwards, and the rest is as large as the model.
        shutil.rmtree(plan.folder / "run" / FOLDER, ignore_errors=True)
        for weights in list(plan.folder.rglob("*.safetensors")):
            weights.unlink()
        return trial

    def _show(self, text: str) -> None:
        """Show progress on standard error, so that standard output holds only the verdicts."""
        standard_streams.say(printable(f"[{time.monotonic() - self._start:3.0f} s] {text}", LONGEST))


def checkpoint_step(reference: Trial) -> int:
    """Return the step after which to save and then kill: past the middle, and past the first epoch if in reach."""
    later = (step for step, workers in reference.records.items() if any(record.epoch for record in workers.values()))
    in_second_epoch = min(later, default=0)
    middle = reference.steps // 2 + 1
    return max(middle, in_second_epoch) if in_second_epoch + STEPS_AFTER_CHECKPOINT <= reference.steps else middle


def check_resume(file: Path, written: str, max_steps: int, timeouts: Timeouts) -> int:
    """Check the manifest's script and return the exit code. Raises SpecError or KeyboardInterrupt."""
    if max_steps < LEAST_STEPS:
        raise SpecError([f"--steps {max_steps}: the check needs at least {LEAST_STEPS} steps"])
    with tempfile.TemporaryDirectory(prefix="paceline-check-") as name:
        if ResumeCheck(file, written, max_steps, timeouts, Path(name)).is_exact():
            return 0
        _print(f"The logs of the runs are in {Path(name).rename(tempfile.mkdtemp(prefix='paceline-check-'))}")
    return FAILED


def _difference(reference: Trial, trial: Trial) -> Difference | None:
    difference = first_different_step(reference.records, trial.records)
    if difference is not None or trial.result["error"]:
        return difference
    has_same_weights = trial.result["weights_sha256"] == reference.result["weights_sha256"]
    return different_end(reference.records, trial.records, has_same_weights)


def _print_failure(name: str, trial: Trial) -> bool:
    """Print a run's error, and return True if it has one."""
    if not (error := trial.result["error"]):
        return False
    if error["traceback"]:
        print(printable_lines(error["traceback"], TRACEBACK_LINES, LONGEST))
    _print(f"{name}: the run failed: {error['replica']}: {error['message']}")
    return True


def _print(text: str) -> None:
    print(printable(text, LONGEST), flush=True)
