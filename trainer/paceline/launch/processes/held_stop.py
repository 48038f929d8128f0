"""Hold a worker's stop signal back while its ranks save, for `runPolicy.keepProgress`.

The pod's supervisor or the local runner creates the folder. It also holds the signal, unless the worker runs a
command, whose wrapper does.
"""

import os
import signal
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Self

from paceline.base.terminal import script_warnings, standard_streams
from paceline.keep_progress import saves
from paceline.keep_progress.stop_folder import PEER_FAILED, VARIABLE, StopFolder, StopSettings, StopStage
from paceline.launch.processes import tree
from paceline_core.lifecycle.launch import LIMITED_DISK, ProcessSettings
from paceline_core.manifest import results_policy

AGREEMENT_SHARE = 0.5  # Of the grace period.
ANSWER_SECONDS = 2.0  # After their deadline, the ranks have this long to say why they have missed it.
DONE = (StopStage.SAVED, StopStage.SIGNALED)
NO_FOLDER = "runPolicy.keepProgress cannot apply, because there is no temporary folder; set TMPDIR to one"
NOT_TRAINING = "the ranks here have already ended, or are in no training loop whose progress can be kept"
NO_ANSWER = "the ranks have not answered"


def prepare(launch: ProcessSettings, parents: Sequence[str], saves_folder: str = "") -> StopSettings | None:
    """Create a worker's folder in the first of `parents` that allows it, and return the settings for its ranks."""
    for parent in parents:
        with suppress(OSError):
            return StopSettings(
                tempfile.mkdtemp(prefix="paceline-stop-", dir=parent),
                launch.run_id or launch.training_id,
                launch.training_id,
                launch.grace * AGREEMENT_SHARE,
                is_in_pod=launch.uid is not None,
                stores_working_directory=launch.results is not None and results_policy.is_stored(launch.results),
                saves=saves_folder,
                save_seconds=launch.spec.run_policy.extra_save_seconds,
                staging=parents,
                may_stage_on_disk=LIMITED_DISK not in os.environ,
                branch=branch.model_dump() if (branch := launch.spec.run_policy.branch) else None,
            )
    standard_streams.say(script_warnings.PREFIX + NO_FOLDER)
    return None


class HeldStop:
    """The view of one worker's ranks that the process has which signals them."""

    def __init__(self, settings: StopSettings) -> None:
        self._folder = StopFolder(settings.folder)
        self._attempt = settings.attempt_id
        self._seconds = settings.agreement_seconds
        self._deadline: float | None = None
        self._is_released = False

    @classmethod
    def of(cls, environment: Mapping[str, str]) -> Self | None:
        """Return the instance for the worker with this environment, or None if it keeps no progress."""
        return cls(StopSettings.from_environment(environment)) if VARIABLE in environment else None

    def cancel(self) -> None:
        """Let no save begin, because a process has failed. One that has begun may not need that process."""
        self._folder.cancel()

    def note_success(self, worker: int, workers: int) -> None:
        """Note that this worker has exited with 0. Once all have, and none for a stop, the saves are pruned."""
        if (folder := self._folder.saves()) is not None and self._folder.deadline() is None and not self.is_agreed():
            saves.note_success(folder, self._attempt, worker, workers)

    def is_agreed(self) -> bool:
        """Return True once the ranks stop at an agreed step, which another pod may have asked for."""
        return any(each.stage in (StopStage.SAVING, *DONE) for each in self._folder.ranks())

    def is_saving(self) -> bool:
        """Return True while a rank's framework saves at the agreed step."""
        return any(each.stage is StopStage.SAVING and tree.is_running(each.pid) for each in self._folder.ranks())

    def is_signaled(self) -> bool:
        """Return True once the script's own handler has got the signal."""
        return any(each.stage is StopStage.SIGNALED for each in self._folder.ranks())

    def end_agents(self) -> None:
        """Kill a torchrun whose ranks have saved.

        If they have exited, it would wait for five minutes for the other pods, in a call that SIGTERM does not
        interrupt. Otherwise it would report the stop as a crash.
        """
        agents = {each.agent for each in self._folder.ranks() if each.stage in DONE}
        for agent in agents.intersection(process.pid for process in tree.descendants()):
            tree.send(agent, signal.SIGKILL)

    def holds(self) -> bool:
        """Ask the ranks to save, and return True while the signal must wait for them. Poll this until it is False."""
        if self._deadline is None:
            self._deadline = time.monotonic() + self._seconds
            self._folder.request(self._deadline)
        if not self._is_released and (problem := self._problem(self._deadline)) is not None:
            self._is_released = True
            if problem:
                standard_streams.say(f"paceline: stopping without a save, because {problem}")
        return not self._is_released

    def _problem(self, deadline: float) -> str | None:
        """Return None while the ranks are at work, "" once they have done it, or else why nothing is saved."""
        ranks = self._folder.ranks()
        running = [each for each in ranks if tree.is_running(each.pid)]
        stages = {each.stage for each in running}
        has_ended_well = any(each.stage in DONE for each in ranks)
        if reason := next((each.reason for each in running if each.stage is StopStage.GAVE_UP), ""):
            return reason
        if stages <= {StopStage.SAVED}:
            return "" if has_ended_well else NOT_TRAINING
        if self._folder.is_canceled() and StopStage.SAVING not in stages:
            return PEER_FAILED
        is_late = stages == {StopStage.TRAINING} and time.monotonic() > deadline + ANSWER_SECONDS
        return NO_ANSWER if is_late else None
