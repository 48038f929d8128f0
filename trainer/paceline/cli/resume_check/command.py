"""Run the trainings of `paceline check-resume` in order, and print whether each resumed exactly."""

import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.base.terminal import standard_streams
from paceline.base.terminal.text import printable, printable_lines
from paceline.cli.resume_check.comparison import (
    Difference,
    DifferingPart,
    StableResults,
    different_end,
    first_different_step,
)
from paceline.cli.resume_check.kept_progress import MIRROR, KeptProgressCheck
from paceline.cli.resume_check.trials import LONGEST, TrialRun, Trials
from paceline.launch.local.preflight import Request
from paceline.launch.local.run_options import SAVES
from paceline.training.checkpoint.storage.checkpoint_folder import FOLDER, Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.recovery.check_files import UNCALLED_HOOKS, CheckPlan
from paceline.training.recovery.run_record import DIFFERS
from paceline_core.errors import SpecError
from paceline_core.resource import MAX_COUNT

FAILED = 1
LEAST_STEPS = 10
STEPS_AFTER_CHECKPOINT = 4  # The fewest that leave room for a kill, and for a step after it.
TRACEBACK_LINES = 20
AGAIN = "undisturbed again"
CONTINUED = "finished run continued"
AFTER_LOOP = (
    "a run that resumes from its last step skips the loop, so keep the variables that later code uses, such as the "
    "last loss, in a dict that you pass to paceline.state()"
)
SEED = (
    "seed every generator before the script uses it: torch.manual_seed(0), random.seed(0), numpy.random.seed(0), and "
    "its own. On a GPU, also call torch.use_deterministic_algorithms(True)"
)


@dataclass(frozen=True)
class Disturbance:
    """One fault to test: the worker to kill (`victim`), and whether the whole training then restarts."""

    name: str
    victim: int
    restarts_all: bool = False
    replay_until: int | None = None  # As in CheckPlan.


class ResumeCheck:
    """One check of a script, whose runs get subfolders of the request's folder."""

    def __init__(self, request: Request, max_steps: int, show: Callable[[str], None]) -> None:
        self._show = show
        self._trials = Trials(request, show)
        self._max_steps = max_steps
        self._folder = request.folder
        last = self._trials.world_size - 1
        self._disturbances = [
            *(Disturbance(f"worker-{victim} killed", victim) for victim in sorted({0, last})),
            Disturbance("all restarted", last, restarts_all=True),
        ]
        self._runs = 0
        self._was_replaced_alone = False
        self._last_line: str | None = None  # It stands in for the state that only a framework's hooks know.

    def is_exact(self) -> bool:
        """Run the script with and without faults, and return True if all runs give the same results.

        Raises SpecError or KeyboardInterrupt.
        """
        self._show("the script runs several times and writes its own output files each time; checkpoints are temporary")
        if self._trials.changes:
            self._show(f"running {' and '.join(self._trials.changes)}, so that an exact resume is possible")
        reference = self._run("undisturbed", self._max_steps)
        if _print_failure("undisturbed", reference):
            return False
        if reference.steps < LEAST_STEPS:
            raise SpecError([f"the script made {reference.steps} optimizer steps; the check needs {LEAST_STEPS}"])
        last_step = min(self._max_steps, reference.steps + 1)
        is_stopped = reference.steps == self._max_steps
        again = self._run(AGAIN, last_step, MAX_COUNT if is_stopped else reference.steps)
        if _print_failure(AGAIN, again):
            return False
        if difference := _difference(reference, again):
            _print(f"{AGAIN}: {difference.text}")
            _print(f"The script is not deterministic, so its resume cannot be checked. Likely cure: {SEED}.")
            return False
        _print(f"undisturbed twice: the same {reference.steps} steps")
        baseline = StableResults(reference.kept, again.kept)
        has_hooks = any(UNCALLED_HOOKS in warning for warning in reference.result.warnings)
        if has_hooks and reference.output and reference.output[-1:] == again.output[-1:] and not is_stopped:
            self._last_line = reference.output[-1]
        verdicts = [] if is_stopped else [self._check_continued(reference, again, baseline)]
        verdicts += [self._check(disturbance, reference, baseline, last_step) for disturbance in self._disturbances]
        if baseline.has_files and self._was_replaced_alone:  # A short replay rarely includes a step that writes one.
            late = Disturbance("worker-0 killed late", 0, replay_until=reference.steps - 2)
            verdicts.append(self._check(late, reference, baseline, last_step))
        if is_stopped:
            _print(
                f"The runs stopped after {self._max_steps} steps; raise --steps to check the rest of the script, and "
                "to continue a finished run."
            )
        _print(f"Compared: {', '.join(['weights', 'buffers', 'learning rates', *baseline.compared()])}.")
        if unstable := baseline.not_compared():
            _print(f"Not compared, because undisturbed runs differ in them: {', '.join(unstable)}.")
        if has_hooks:
            _print("Not compared: what the framework's save hooks keep, unless it is passed to paceline.state().")
        _print("All that was compared resumes exactly." if all(verdicts) else "The script does not resume exactly.")
        return all(verdicts)

    def _check_continued(self, reference: TrialRun, finished: TrialRun, baseline: StableResults) -> bool:
        """Resume from the checkpoint of the last step. The script must make no step, and end with the same results."""
        saved = Folder(self._folder_of(AGAIN) / "run" / FOLDER).complete()
        if not saved:
            _print(f"{CONTINUED}: not tried: {finished.save_error or 'the last step has no checkpoint'}")
            return not finished.save_error
        trial = self._run(CONTINUED, reference.steps + 1, resume=saved[0])
        whole = replace(trial, records=finished.records | trial.records)
        if not _is_same(CONTINUED, reference, whole, baseline):
            return False
        _print(f"{CONTINUED}: exact; all resumed from step {reference.steps}")
        return True

    def _check(self, disturbance: Disturbance, reference: TrialRun, baseline: StableResults, last_step: int) -> bool:
        name = disturbance.name
        saves = disturbance.replay_until is None
        checkpoint = checkpoint_step(reference) if saves else MAX_COUNT
        trial = self._run(name, last_step, checkpoint, disturbance)
        if not _is_same(name, reference, trial, baseline):
            return False
        if self._last_line is not None and self._last_line not in trial.output:
            _print(f"{name}: worker-0 does not print its last line, {self._last_line!r}")
            _print("  Likely cure: pass what the framework's save hooks keep to paceline.state().")
            return False
        restarts = trial.result.restarts
        if not trial.was_killed or any(not restart.alone and restart.step is None for restart in restarts):
            why = trial.save_error or "the script ended first; raise --steps"
            unsaved = f"the checkpoint of step {checkpoint} was not saved before the kill: {why}"
            _print(f"{name}: {unsaved if saves else 'exact; no step was replayed'}")
            return not saves
        is_replaced = all(restart.alone for restart in restarts)
        self._was_replaced_alone |= is_replaced
        recovery = "it was replaced alone" if is_replaced else f"all resumed from step {restarts[-1].step}"
        _print(f"{name}: exact; {recovery}")
        return True

    def _run(
        self,
        name: str,
        last_step: int,
        checkpoint: int = MAX_COUNT,
        disturbance: Disturbance | None = None,
        resume: CheckpointLocation | None = None,
    ) -> TrialRun:
        self._runs += 1
        self._show(f"run {self._runs}: {name}")
        plan = CheckPlan(
            folder=self._folder_of(name),
            last_step=last_step,
            victim=disturbance.victim if disturbance else None,
            restarts_all=disturbance is not None and disturbance.restarts_all,
            replay_until=disturbance.replay_until if disturbance else None,
        )
        if resume is None:
            _keep_only_logs(self._folder)
        return self._trials.run(plan, checkpoint, resume)

    def _folder_of(self, name: str) -> Path:
        return self._folder / name.replace(" ", "-")


def checkpoint_step(reference: TrialRun) -> int:
    """Return the step at which to save a checkpoint before the kill.

    It is past the middle of the run, and in the second epoch if enough steps remain after that.
    """
    later = (step for step, workers in reference.records.items() if any(record.epoch for record in workers.values()))
    in_second_epoch = min(later, default=0)
    middle = reference.steps // 2 + 1
    return max(middle, in_second_epoch) if in_second_epoch + STEPS_AFTER_CHECKPOINT <= reference.steps else middle


def check_resume(request: Request, max_steps: int) -> int:
    """Check the job in a temporary folder, and return the exit code. Raises SpecError or KeyboardInterrupt."""
    start = time.monotonic()

    def show(text: str) -> None:
        """Show progress on standard error, so that standard output holds only the verdicts."""
        standard_streams.say(printable(f"[{time.monotonic() - start:3.0f} s] {text}", LONGEST))

    check = KeptProgressCheck if request.training.spec.run_policy.keep_progress else ResumeCheck
    if max_steps < LEAST_STEPS:
        raise SpecError([f"--steps {max_steps}: the check needs at least {LEAST_STEPS} steps"])
    with tempfile.TemporaryDirectory(prefix="paceline-check-") as name:
        if check(replace(request, folder=Path(name)), max_steps, show).is_exact():
            return 0
        _keep_only_logs(Path(name))
        _print(f"The logs of the runs are in {Path(name).rename(tempfile.mkdtemp(prefix='paceline-check-'))}")
    return FAILED


def _keep_only_logs(folder: Path) -> None:
    """Remove the checkpoints and weights of the runs so far, which are as large as the model."""
    for checkpoints in [*folder.glob(f"*/run/{FOLDER}"), *folder.glob(f"*/run-0/{SAVES}"), *folder.glob(f"*/{MIRROR}")]:
        shutil.rmtree(checkpoints, ignore_errors=True)
    for weights in list(folder.rglob("*.safetensors")):
        weights.unlink()


def _is_same(name: str, reference: TrialRun, trial: TrialRun, baseline: StableResults) -> bool:
    """Return True if a run has the reference's results. Otherwise print its first difference or its error."""
    difference = _difference(reference, trial)
    error = trial.result.error
    if difference is None and error is not None:
        _print_failure(name, trial)
        if (trial.was_killed or name == CONTINUED) and "paceline." not in error.message:
            _print(f"  Likely cure: {AFTER_LOOP if name == CONTINUED else DifferingPart.WEIGHTS.value}.")
        return False
    if difference := difference or baseline.difference(trial.kept, is_whole_run=name != CONTINUED):
        _print(f"{name}: {difference.text}")
        stated = [warning for warning in trial.result.warnings if warning.startswith(DIFFERS % "")]
        _print(f"  Likely cause: {stated[0]}." if stated else f"  Likely cure: {difference.cause.value}.")
    return difference is None


def _difference(reference: TrialRun, trial: TrialRun) -> Difference | None:
    difference = first_different_step(reference.records, trial.records)
    if difference is not None or trial.result.error:
        return difference
    has_same_weights = trial.result.weights_sha256 == reference.result.weights_sha256
    return different_end(reference.records, trial.records, has_same_weights)


def _print_failure(name: str, trial: TrialRun) -> bool:
    """Print a run's error, and return True if it has one."""
    if not (error := trial.result.error):
        return False
    if error.traceback:
        print(printable_lines(error.traceback, TRACEBACK_LINES, LONGEST))
    _print(f"{name}: the run failed: {error.replica}: {error.message}")
    return True


def _print(text: str) -> None:
    print(printable(text, LONGEST), flush=True)
