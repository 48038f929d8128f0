"""Check a job with `keepProgress`: run it twice undisturbed, and once with a stop and a resume."""

import copy
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.base import manifest
from paceline.base.manifest import scripts
from paceline.base.terminal.text import printable
from paceline.cli.resume_check.trials import LONGEST, QuietDisplay, remove_obstacles
from paceline.cli.resume_check.written_files import WrittenFiles
from paceline.keep_progress.checked_steps import STOPPED, CheckedSteps
from paceline.launch.local import preflight
from paceline.launch.local.preflight import Request
from paceline.launch.local.run import run
from paceline.launch.local.run_processes import STOP_SIGNALS
from paceline_core.diagnosis.health import HealthReason
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.manifest.pod_template import TRAINER_CONTAINER

MIRROR = "root"  # In the folder of a training; see `_mirror`.
LEAST_UPDATES = 4  # The ranks may agree to stop one step later than they are asked to.
NOT_REPEATABLE = (
    "Two undisturbed runs differ, so a resume cannot be checked. If the script resumes from the first run's files, "
    "give it a relative output folder that does not exist yet. On a GPU, call torch.use_deterministic_algorithms(True)."
)
UNSEEN_STATE = (
    "  Likely cause: a variable that outlasts a step has started again. Under Trainer or Lightning, keep it in an "
    "attribute of a callback. In a loop of your own, save it when SIGTERM arrives."
)


@dataclass(frozen=True)
class KeptRun:
    """The outcome of one training, which may have been stopped and resumed."""

    updates: Sequence[tuple[str, ...]]  # See `CheckedSteps.updates`.
    files: Mapping[str, str]  # The digests of the tensors in the files that it has written.
    has_finished: bool
    problem: str  # An error, or why its progress was not kept.


class KeptProgressCheck:
    """One check of a job, whose runs get subfolders of the request's folder. The constructor raises SpecError."""

    def __init__(self, request: Request, max_steps: int, show: Callable[[str], None]) -> None:
        self._document = copy.deepcopy(manifest.document(request.written, request.file))
        remove_obstacles(self._document["spec"])
        self._request = replace(request, training=validation.training(self._document))
        preflight.check(self._request)
        self._max_steps = max_steps
        self._show = show

    def is_exact(self) -> bool:
        """Print the verdict, and return True if the resumed run has the results of the undisturbed ones."""
        self._show("the job runs three times, and the new files in its working directory are temporary")
        reference = self._train("undisturbed", self._max_steps)
        if reference.problem:
            return _refute(f"undisturbed: {reference.problem}")
        count = min(len(reference.updates), self._max_steps)
        if count < LEAST_UPDATES:
            raise SpecError([f"Paceline saw {count} optimizer steps of the job; the check needs {LEAST_UPDATES}"])
        again = self._train("undisturbed again", self._max_steps)
        if difference := again.problem or self._difference(reference, again):
            return _refute(f"undisturbed again: {difference}", NOT_REPEATABLE)
        print(f"undisturbed twice: the same {count} steps", flush=True)
        resumed = self._train("stopped", count // 2, self._max_steps)
        if resumed.problem:
            return _refute(f"stopped and resumed: {resumed.problem}")
        files = dict(reference.files.items() & again.files.items()) if reference.has_finished else {}
        written = set(resumed.files.values())  # A script may choose a new folder whenever it starts.
        changed = (f"the file {name} differs" for name in sorted(files) if files[name] not in written)
        if difference := self._difference(reference, resumed) or next(changed, ""):
            return _refute(f"stopped after step {count // 2} and resumed: {difference}", UNSEEN_STATE)
        print(f"stopped after step {count // 2} and resumed: exact; no step was repeated")
        if not reference.has_finished:
            print(f"The runs stopped after {count} steps; raise --steps to check the rest of the job and its files.")
        print(f"Compared: samples of the weights after each step, and the tensors in {len(files)} of its files.")
        print("All that was compared resumes exactly.")
        return True

    def _difference(self, reference: KeptRun, other: KeptRun) -> str:
        expected, found = reference.updates[: self._max_steps], other.updates[: self._max_steps]
        for step, (own, others) in enumerate(zip(expected, found, strict=False), 1):
            if own != others:
                return f"after step {step}, the weights differ"
        return "" if len(found) == len(expected) else f"the job makes {len(found)} steps instead of {len(expected)}"

    def _train(self, name: str, *stops: int) -> KeptRun:
        """Run the job until it has made the first number of steps, and resume it until each further one."""
        folder = self._request.folder / name.replace(" ", "-")
        working = _mirror(self._request.working_folder, folder / MIRROR)
        document = copy.deepcopy(self._document)
        containers = document["spec"]["workers"]["template"]["spec"]["containers"]
        next(each for each in containers if each["name"] == TRAINER_CONTAINER)["workingDir"] = str(working)
        request = replace(self._request, written=scripts.to_yaml(document), training=validation.training(document))
        files = WrittenFiles(working, folder / "run", self._request.folder)
        for number, stop in enumerate(stops):
            self._show(f"run: {'resumed' if number else name}")
            plan = CheckedSteps(str(folder), stop, os.getpid())
            (folder / STOPPED).unlink(missing_ok=True)
            request = replace(request, folder=folder / f"run-{number}", extra=plan.to_environment())
            display = QuietDisplay(self._show)
            handlers = {each: signal.getsignal(each) for each in STOP_SIGNALS}
            run(replace(request, continued=folder / "run-0" if number else None), display)
            for each, handler in handlers.items():  # A run that was stopped leaves these signals ignored.
                signal.signal(each, handler)
            if (result := display.ending) is None:
                raise SpecError([display.error])
            if result.result == "Interrupted" and not (folder / STOPPED).exists():
                raise KeyboardInterrupt
            warnings = [each.message for each in result.health if each.reason == HealthReason.PROGRESS_NOT_KEPT]
            errors = [f"the run failed: {each.message}" for each in (*result.restarts, result.error) if each]
            if problem := next(iter(warnings + errors), ""):
                break
        return KeptRun(plan.updates(), files.digests(), not (folder / STOPPED).exists(), problem)


def _mirror(folder: Path, root: Path) -> Path:
    """Return a new folder in which relative paths reach what they do in `folder`, but new files stay in `root`."""
    mirrored = root.joinpath(*folder.parts[1:])
    mirrored.mkdir(parents=True)
    for original in (folder, *folder.parents):
        with suppress(PermissionError):
            for entry in original.iterdir():
                with suppress(FileExistsError):
                    root.joinpath(*entry.parts[1:]).symlink_to(entry)
    return mirrored


def _refute(*lines: str) -> bool:
    """Print why the job has not passed the check, and return False."""
    for line in lines:
        print(printable(line, LONGEST))
    return False
