"""Decide what a submitted training inherits from earlier trainings with the same name."""

import json
import shlex
from collections.abc import Callable

from paceline.base.terminal import slow_work
from paceline.base.terminal.text import size_text
from paceline.client import results, shared_dirs
from paceline.client.storage import Storage
from paceline.client.submission import Submission
from paceline.launch.results.result_files import LATEST, PodState
from paceline.launch.results.stored_trainings import StoredTraining
from paceline_core.errors import SpecError
from paceline_core.manifest.checkpoint_policy import Resume


class EarlierTraining:
    """The stored training that a submission resumes, or else the newest in its `folder`. Raises SpecError.

    The constructor only checks, and changes nothing. Call `hand_over` once no training with the name exists.
    """

    def __init__(self, submission: Submission, folder: Storage, fresh: bool) -> None:
        spec = submission.manifest["spec"]
        self._folder = folder
        self._fresh = fresh
        self._shared = shared_dirs.of(submission.manifest)
        self._is_chosen = submission.resume_from is not None
        has_checkpoints = (spec.get("checkpoint") or {}).get("resume") == Resume.AUTO
        self._resumes = has_checkpoints or bool(spec["results"].get("resume"))
        self._found: StoredTraining | None = None
        try:
            self._found = next(iter(results.stored_trainings(folder, submission.resume_from or LATEST)), None)
        except SpecError:
            if self._is_chosen or self._shared:  # Otherwise the training starts without the notice.
                raise
        if (found := self._found) is None:
            if self._is_chosen:
                raise SpecError([f"--resume-from {submission.resume_from}: has stored nothing; choose another"])
            return
        is_continued = self._is_chosen or (self._resumes and found.is_resumed and not fresh)
        if is_continued and (missing := [each for each in found.shared_dirs if each not in self._shared]):
            raise SpecError(
                [f"the training to resume shares a folder; also pass --shared-dir {shlex.quote(missing[0])}"]
            )
        is_older = self._is_chosen and has_checkpoints and not (found.is_resumed or fresh)
        if is_older and (step := json.loads(folder.run("newest-checkpoint"))) is not None:
            fix = "add --fresh to delete it, or continue that training with --resume"
            raise SpecError([f"{folder.url} has a later training's checkpoint at step {step}; {fix}"])

    def notice(self, command: str) -> str:
        """Return a warning if this training starts without the files of an unfinished earlier one, or else ""."""
        found = self._found
        if found is None or self._resumes or self._fresh or not found.files or found.state == PodState.SUCCEEDED:
            return ""
        shared = "".join(f" --shared-dir {shlex.quote(each)}" for each in found.shared_dirs if each not in self._shared)
        own, separator, of_script = command.partition(" -- ")
        replace = "" if "--replace" in own.split() else " --replace"
        resuming = f"{own}{shared}{replace} --resume-from {found.id[:8]}{separator}{of_script}"
        without = f"this training starts without the files of the last one ({size_text(found.size)})"
        return f"warning: {without}, which did not succeed; to continue that instead: {resuming}"

    def hand_over(self, say: Callable[[str], object]) -> None:
        """Prepare the storage for the new training: its shared folders, and the files that it starts with."""
        if self._is_chosen or self._shared:
            resumed = LATEST if self._resumes else ""
            if self._found and self._is_chosen:
                resumed = self._found.id
            with slow_work.announce("copying stored files into the shared folders", say, results.SLOW_SECONDS):
                self._folder.run("prepare-results", "", resumed, *self._shared)
