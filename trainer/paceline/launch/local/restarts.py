"""Track a local run's attempts: apply the failure policy to its failures, and record its restarts.

A script that uses torch.distributed itself keeps its own checkpoints, so it is restarted without `spec.checkpoint`. If
the manifest sets `backoffLimit`, its errors are retried too, as in a cluster.
"""

import os
import shlex
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from paceline.base.files import private_writing
from paceline.base.files.buffering_log import retry_on_full_disk
from paceline.base.files.private_writing import is_plain_file
from paceline.base.manifest.scripts import is_script
from paceline.base.terminal.script_warnings import ScriptWarnings
from paceline.base.terminal.text import own_command
from paceline.diagnosis.reports.sources.run_folders import MANIFEST
from paceline.diagnosis.reports.story.run_story import EVENTS
from paceline.launch.local.planned_kills import PlannedKills
from paceline.launch.local.preflight import Request
from paceline.launch.local.run_events import RunEvents
from paceline.launch.local.run_options import OPTIONS, SAVES
from paceline.training.checkpoint.manifest import Manifest
from paceline.training.checkpoint.storage import lookup
from paceline.training.checkpoint.storage.checkpoint_folder import FOLDER, Folder
from paceline.training.checkpoint.storage.location import CheckpointLocation, step_of
from paceline_core.errors import CheckpointDamaged, PacelineError
from paceline_core.failures import policy
from paceline_core.failures.ends import BATCH_NEEDED, CHECKPOINT_SKIPPED, COMMAND_FAILED, End
from paceline_core.failures.policy import Action, FailureVerdict, History, Policy
from paceline_core.failures.states import Explanation, FailureCause
from paceline_core.failures.symptoms import HUNG
from paceline_core.lifecycle import recovery
from paceline_core.result import Restart
from paceline_core.story.events import REPLACED, RESTARTED

LOGS = "logs"
# The failed process's own message does not show these.
UNSEEN_CAUSES = (FailureCause.HANG, FailureCause.MISMATCH, FailureCause.OUT_OF_MEMORY)


class RunHistory:
    """The attempts and restarts of one run. `request` describes the current attempt."""

    def __init__(self, request: Request) -> None:
        self.request = request
        self._spec = request.training.spec
        self.is_unmodified = self._spec.runs_command  # The script uses torch.distributed itself.
        self.began = time.monotonic()
        self.restarts = list[Restart]()
        self.warnings = ScriptWarnings()
        self.started = time.time()
        self.events = RunEvents(request.folder, self.started)
        self.kills = PlannedKills(request.kills)
        self.first_request = request
        # Read the step now, because that checkpoint may later be deleted or truncated.
        self._begins_at = request.resumed_step or 0
        self._resumed = request.resume.manifest() if request.resume else None  # In the current attempt.
        self._damaged: list[Manifest] = []
        self._attempt = 1
        self._has_stepped = False
        self._before = History()
        self._shortfalls = {"skipped_updates": 0, "failed_saves": 0}  # Of earlier attempts and coordinators.

    def observe(self, status: Mapping[str, Any] | None) -> None:
        """Record whether the script has made a step, and whether it is unmodified, if the status says so.

        A replacement coordinator's status does not.
        """
        self._has_stepped |= bool(status and status.get("version"))
        if status and status.get("native") is not None:
            self.is_unmodified = bool(status["native"])

    def book_last(self, status: Mapping[str, Any] | None) -> None:
        """Add an attempt's last status to the ledger, if the control server wrote it at exit. A polled one is in it."""
        if status and status.get("finished"):
            self.events.book(status)

    def seconds(self) -> float:
        """Return the time since the start of the run."""
        return time.monotonic() - self.began

    def judge(self, ends: Sequence[End], is_replaceable: Callable[[End], bool] = lambda _: False) -> FailureVerdict:
        """Return the failure policy's verdict on these failures.

        The caller records it with `replaced` or `prepare_restart`.
        """
        spec = self._spec
        is_replay = self.request.replay is not None
        own = Policy(
            retries_errors=self.is_unmodified and "backoff_limit" in spec.run_policy.model_fields_set,
            counts_disruptions=True,
            free_faults=0,
            can_restart=(spec.checkpoint is not None or self.is_unmodified) and not is_replay,
            replaces_victims=spec.knobs.learner > 1,  # The peer is then a process that is replaced with it.
            replaces_unneeded=False,
        )
        history = replace(self._before, now=self.seconds(), has_stepped=self._has_stepped)
        verdict = policy.decide(ends, spec, own, history, is_replaceable)
        is_named = self.request.resume == self.first_request.resume and self.request.resume_root is None
        if verdict.cause.kind == CHECKPOINT_SKIPPED and is_named:  # The user has asked for this very checkpoint.
            return replace(verdict, action=Action.FAIL)
        return verdict

    def kills_stopped(self, is_worker: bool) -> bool:
        """Return True if the run can recover from killing a process that is stopped."""
        return self.request.replay is None and recovery.kills_stopped(
            self._spec, is_worker=is_worker, is_unmodified=self.is_unmodified, restarts=self._before.restarts
        )

    def shortfalls(self, status: Mapping[str, Any]) -> dict[str, int]:
        """Return the skipped updates and the failed saves of the whole run, given the current attempt's status."""
        return {
            "skipped_updates": self._shortfalls["skipped_updates"] + status.get("skipped_updates", 0),
            "failed_saves": self._shortfalls["failed_saves"] + (status.get("checkpoint") or {}).get("failed", 0),
        }

    def replaced(self, verdict: FailureVerdict, status: Mapping[str, Any] | None) -> str:
        """Record the replacement of one process, and return a message that describes it."""
        end = verdict.cause
        if not end.is_worker:  # Its successor counts from zero.
            self._shortfalls = self.shortfalls(status or {})
        count = self._record(verdict, Restart(end.replica, end.text, True, None, self.seconds()))
        ago = self.kills.delays.pop(end.replica, 0.0)
        self.events.add(end.replica, REPLACED, f"{end.replica}: {end.text}", end.traceback, verdict.counts, ago)
        others = "continue" if self._spec.knobs.continues_without_worker or not end.is_worker else "wait for it"
        return f"{end.replica}: {end.text}. It is replaced ({count}); the others {others}"

    def _record(self, verdict: FailureVerdict, restart: Restart) -> str:
        """Record a restart, and return a phrase that says how it counts against the limit."""
        self.restarts.append(restart)
        counted = self._before.restarts + verdict.counts
        self._before = History(0.0, counted, restart.seconds if restart.alone else None, verdict.repetition)
        if verdict.cause.kind == BATCH_NEEDED:
            self.first_request = replace(self.first_request, needs_dry_runs=True)
            self.request = replace(self.request, needs_dry_runs=True)
        limit = self._spec.run_policy.backoff_limit
        return f"restart {counted} of {limit}" if verdict.counts else "not counted as a restart"

    def prepare_restart(
        self,
        verdict: FailureVerdict,
        found: Explanation | None = None,
        status: Mapping[str, Any] | None = None,
        is_over: Callable[[], bool] = lambda: False,
    ) -> str:
        """Prepare a full restart, and return a message that describes it.

        This selects the checkpoint to resume from and archives the failed attempt's files. On a full disk, it retries
        unless `is_over` returns True.

        Raises OSError, StoreUnreachable, StoreRefused, or CheckpointDamaged if there are checkpoints and all are
        corrupt.
        """
        end = verdict.cause
        self.book_last(status)
        if end.kind == CHECKPOINT_SKIPPED:
            self._skip_checkpoint()
        # A script that is about to distribute a sharded model still looks native, and may have checkpoints.
        saves_itself = self.is_unmodified and self._spec.checkpoint is None
        newest = (
            None if saves_itself else lookup.newest(checkpoints_of(self.request), reads=False, damaged=self._damaged)
        )
        if newest is not None and newest[1].step < self._begins_at:  # It predates this run, and may belong to another.
            newest = None
        self.request = self.first_request if newest is None else replace(self.first_request, resume=newest[0])
        self._resumed = self.request.resume.manifest() if self.request.resume else None
        problems = newest[2] if newest else []
        step = self.request.resumed_step
        count = self._record(verdict, Restart(end.replica, end.text, False, step, self.seconds()))
        self._shortfalls = self.shortfalls(status or {})
        explained = found.message if found else f"{end.replica}: {end.text}"
        self.events.add(end.replica, RESTARTED, explained, end.traceback, verdict.counts)
        retry_on_full_disk(
            lambda: archive_attempt(self.request.folder, self._attempt, checkpoints_of(self.request)), is_over
        )
        self._attempt += 1
        origin = "the beginning, as there is no checkpoint yet" if step is None else f"the checkpoint of step {step}"
        origin = "the start of the script" if self.is_unmodified and step is None else origin
        skipped = "".join(f"; skipped: {problem}" for problem in problems)
        why = f"{end.replica}: {end.text}"
        if found and found.cause in UNSEEN_CAUSES and end.kind not in (HUNG, COMMAND_FAILED):
            why = found.message
        return f"{why}. All processes restart from {origin} ({count}){skipped}"

    def _skip_checkpoint(self) -> None:
        """Mark this attempt's checkpoint as damaged.

        If the run started from that checkpoint, treat the previous one as the run's starting point.
        """
        if self._resumed is None or self._resumed in self._damaged:
            raise CheckpointDamaged(f"{self.request.resume}: no other checkpoint is left")
        self._damaged.append(self._resumed)
        first = self.first_request
        if self.request.resume == first.resume and first.resume_root is not None:
            previous = lookup.newest(first.resume_root, reads=False, damaged=self._damaged)
            if previous is not None:
                self.first_request = replace(first, resume=previous[0])
                self._begins_at = previous[1].step

    def resume_hint(self) -> str | None:
        """Return a message with an interrupted run's last saved step and the command that resumes from it."""
        if self._spec.checkpoint is None:
            resume = shlex.join(["--resume", str(self.request.folder)])
            return f"to resume, repeat the command with {resume}" if self._spec.run_policy.keep_progress else None
        root = checkpoints_of(self.request)
        try:
            newest = max((step_of(checkpoint.name) for checkpoint in root.at_once().complete()), default=-1)
        except (OSError, PacelineError) as error:  # The object store may be unreachable.
            return f"cannot list the saved checkpoints: {error}"
        if newest < self._begins_at:
            return "no checkpoint was saved"
        run = self.request.folder if self._spec.checkpoint.to is None else root
        file = self.request.file
        if not (is_script(file) or is_plain_file(file)):
            file = self.request.folder / MANIFEST
        arguments = shlex.join(["run", str(file), "--resume", str(run), *self.request.options.words()])
        return f"saved: step {newest}; to resume: {own_command()} {arguments}"


def checkpoints_of(request: Request) -> CheckpointLocation:
    """Return the location where a run saves its checkpoints."""
    checkpoint = request.training.spec.checkpoint
    if checkpoint is not None and checkpoint.to is not None:
        return lookup.place_of(checkpoint.to).inside(request.training.metadata.name)
    return Folder(request.folder / FOLDER)


def archive_attempt(folder: Path, attempt: int, checkpoints: CheckpointLocation) -> None:
    """Move an attempt's files into attempt-<n>, except for the checkpoints, wherever in `folder` they are.

    Raises OSError, after which it is safe to retry.
    """
    kept = Path(checkpoints.absolute) if isinstance(checkpoints, Folder) else folder / FOLDER
    archive = folder / f"attempt-{attempt}"
    archive.mkdir(mode=private_writing.FOLDER, exist_ok=True)
    for path in folder.iterdir():
        stays = path.name in (MANIFEST, OPTIONS, EVENTS, FOLDER, SAVES) or path.name.startswith("attempt-")
        if not stays and not kept.is_relative_to(path.resolve()):
            os.replace(path, archive / path.name)
    shutil.copyfile(folder / MANIFEST, archive / MANIFEST)
    (folder / LOGS).mkdir(mode=private_writing.FOLDER, exist_ok=True)
