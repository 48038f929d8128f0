"""Run a training for `paceline check-resume`, with checkpoints of its own and with its steps recorded."""

import copy
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.base import manifest
from paceline.base.manifest import scripts
from paceline.cli.resume_check.written_files import WrittenFiles
from paceline.launch.local.display import Display
from paceline.launch.local.preflight import Request
from paceline.launch.local.run import run
from paceline.training.backends.unmodified.backend import SAVES_ITSELF
from paceline.training.checkpoint.commit import NOT_SAVED
from paceline.training.checkpoint.storage.location import CheckpointLocation
from paceline.training.recovery.check_files import CheckPlan, KeptValue, Records
from paceline_core import modes
from paceline_core.errors import SpecError
from paceline_core.manifest import validation
from paceline_core.manifest.launcher import COMMAND
from paceline_core.result import Failure, Result
from paceline_core.spec import SERVERS_FIELD

PROGRESS_SECONDS = 10.0
KEPT_LINES = 1000
LONGEST = 2000  # Characters printed per line.
NEEDS_DISTRIBUTE = (
    "the script trains through torch.distributed, as with DDP or FSDP, and so saves and resumes by itself; "
    "add --keep-progress to check how it resumes after a stop, or test its own checkpoints with `paceline run --kill`"
)
# Settings under which no script resumes exactly, and those that would keep the runs from being made.
INEXACT_FIELDS = (("workers", "minReplicas"), ("workers", "onLoss"), ("gradients", "encoding"))
OBSTACLES = (("runPolicy", "backoffLimit"), ("runPolicy", "suspend"))


@dataclass(frozen=True)
class TrialRun:
    """One finished run."""

    records: Records
    result: Result
    was_killed: bool
    save_error: str = ""  # Why the first failed save failed.
    kept: Sequence[KeptValue] = ()
    output: Sequence[str] = ()  # Worker 0's last lines.

    @property
    def steps(self) -> int:
        """Return the number of steps that the run made."""
        return max(self.records, default=0)


class QuietDisplay(Display):
    """A display that hides the script's output, shows progress periodically, and records the run's result."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show
        self._shown_at = time.monotonic()
        self.ending: Result | None = None
        self.error = ""
        self.save_error = ""
        self.output = deque[str](maxlen=KEPT_LINES)

    def lines(self, name: str, lines: Sequence[str]) -> None:
        """Record the reason for a failed save, and worker 0's last lines.

        All other output is only in the run's logs.
        """
        if name == "worker-0":
            self.output.extend(lines)
        for line in lines:
            self.save_error = self.save_error or line.partition(NOT_SAVED)[2]

    def note(self, text: str) -> None:
        """Show a note, such as that of a replacement, but no advice on how to stop or resume an interrupted run."""
        if "--resume" not in text and "Ctrl-C" not in text:
            self._show(f"  {text}")

    def waits(self) -> None:
        """Show that the processes are starting."""
        self._show_if_due("starting")

    def progress(self, status: Mapping[str, Any]) -> None:
        """Show the run's current step."""
        self._show_if_due(f"step {status['version']}" if status["version"] else "starting")

    def failure(self, failure: Failure) -> None:
        """Record the failure that ended the run."""
        self.error = failure.message

    def result(self, result: Result) -> None:
        """Record the run's result."""
        self.ending = result

    def _show_if_due(self, text: str) -> None:
        if time.monotonic() > self._shown_at + PROGRESS_SECONDS:
            self._shown_at = time.monotonic()
            self._show(f"  {text}")


class Trials:
    """A runner for the test runs of one manifest.

    `changes` lists the settings that were changed for these runs. The constructor raises SpecError.
    """

    def __init__(self, request: Request, show: Callable[[str], None]) -> None:
        self._file = file = request.file
        self._timeouts = request.timeouts
        self._show = show
        original = request.training.spec
        if original.runs_command:
            raise SpecError([f"{file}: with {COMMAND}, the check needs runPolicy.keepProgress; add --keep-progress"])
        self._document = copy.deepcopy(manifest.document(request.written, file))
        spec = self._document["spec"]
        self.world_size = original.world_size
        self.changes = [f"without {'.'.join(path)}" for path in INEXACT_FIELDS if _remove(spec, *path)]
        remove_obstacles(spec)
        if not original.knobs.waits_for_all or original.knobs.local is not None:
            self.changes.append(f"with {modes.WITHOUT_SERVERS} instead of {original.mode}")
            spec.pop(SERVERS_FIELD, None)
            spec["topology"] = modes.WITHOUT_SERVERS

    def run(self, plan: CheckPlan, checkpoint_step: int, resume: CheckpointLocation | None = None) -> TrialRun:
        """Run the training once, with its files and checkpoints in the plan's folder.

        Raises SpecError or KeyboardInterrupt.
        """
        document = self._document | {"spec": self._document["spec"] | {"checkpoint": {"everySteps": checkpoint_step}}}
        plan.folder.mkdir()
        request = Request(
            self._file,
            scripts.to_yaml(document),
            validation.training(document),
            plan.folder / "run",
            resume=resume,
            timeouts=self._timeouts,
            extra=plan.to_environment(),
        )
        display = QuietDisplay(self._show)
        files = WrittenFiles(request.working_folder, request.folder, plan.folder.parent)
        run(request, display)
        if SAVES_ITSELF in display.error:
            raise SpecError([NEEDS_DISTRIBUTE])
        if display.ending is None:
            raise SpecError([display.error])
        if display.ending.result == "Interrupted":
            raise KeyboardInterrupt
        written = [KeptValue(kind="file", name=name, value=digest) for name, digest in files.digests().items()]
        kept = [*plan.kept_values(), *written]
        return TrialRun(
            plan.records(), display.ending, plan.kill_marker.exists(), display.save_error, kept, [*display.output]
        )


def remove_obstacles(spec: dict[str, Any]) -> None:
    """Remove the settings that would keep the check's runs from being made."""
    for path in OBSTACLES:
        _remove(spec, *path)


def _remove(spec: dict[str, Any], section: str, field: str) -> bool:
    """Remove a field from a manifest's spec, and return True if it was set."""
    return (spec.get(section) or {}).pop(field, None) is not None
