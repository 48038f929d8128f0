"""Keep the checkpoints of one call of a framework's training loop: choose where it resumes, and record its saves."""

from __future__ import annotations

import hashlib
import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

from paceline.base.files import mounts
from paceline.base.terminal import script_warnings
from paceline.keep_progress import checkpoints
from paceline.keep_progress._torch import process_group
from paceline.keep_progress.checkpoints import FoundCheckpoint, SaveRecord
from paceline.keep_progress.keeper import Keeper
from paceline_core import versions

FINISH_SECONDS = 120.0  # After its own part of a save, rank 0 waits this long for the other ranks.
VISIBLE_SECONDS = 5.0  # A network file system may take a moment to show a new file.
UNKNOWN_VERSION = "it has {library} {version}, and only {oldest} to {newest} are known to work; install one of those"
OTHER_SIZE = (
    "its {framework} has {own} of the job's {size} ranks, so they may train separate models; on a machine without a "
    "GPU, Trainer needs use_cpu=True to train together"
)
UNUSABLE = "{folder} cannot be used: {error}"
NOT_SHARED = "{folder} is not the same folder on all ranks; save to a volume that all workers mount"
ON_POD_DISK = (
    "runPolicy.keepProgress saves to {folder}, which is on the pod's own disk, so a drain or a suspension loses the "
    "checkpoint; save to a persistent volume"
)
OTHER_CALL = (
    "%s was saved by another call of the training loop, or with other arguments or settings, so this call does not "
    "resume from it"
)
SET_ASIDE = "%s is incomplete, so it was renamed to %s, and no restart resumes from it"
NOT_RECORDED = "%s is not recorded as complete, so no restart resumes from it: %s"
log = logging.getLogger("paceline")


class Plan(NamedTuple):
    """Rank 0's decision at the start of a call."""

    problem: str = ""  # Why nothing is kept.
    token: str = ""  # The name of a file that shows whether the folder is shared. It also identifies this call.
    newest: FoundCheckpoint | None = None
    set_aside: tuple[Path, ...] = ()  # By their former paths.


def unknown_version(library: str, version: str) -> str:
    """Return why a framework's version rules out keeping progress, or "" if it is known to work."""
    if versions.is_too_old(version, library) or versions.is_newer_than_tested(version, library):
        oldest, newest = versions.KNOWN_GOOD[library]
        return UNKNOWN_VERSION.format(library=library, version=version, oldest=oldest, newest=newest)
    return ""


class FrameworkCall:
    """One call of train() or fit() on one rank. All ranks call its methods in the same order.

    New checkpoints go to the first of `folders`. `settings` are those that tell this call from the script's others.
    """

    def __init__(self, keeper: Keeper, folders: Sequence[Path], device: torch.device, settings: object) -> None:
        self.newest: FoundCheckpoint | None = None
        self.set_aside: Sequence[Path] = ()
        self._keeper = keeper
        self._folders = folders
        self._device = device
        self._group = process_group.current()
        self._run = keeper.settings.run_id
        self._start = f"{keeper.settings.attempt_id}-{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
        program = os.path.basename(sys.argv[0]), sys.argv[1:]
        self._call = hashlib.sha256(repr((program, keeper.calls, settings)).encode()).hexdigest()[:16]
        self._token = ""
        self._saves = 0

    @property
    def is_first_rank(self) -> bool:
        """Return True on rank 0."""
        return self._group.rank == 0

    def begin(self, framework: str, ranks: int) -> bool:
        """Set `newest`, and start waiting for a stop. Return False, with a warning, if nothing can be kept."""
        if ranks != self._group.size:
            self._keeper.cannot_keep(OTHER_SIZE.format(framework=framework, own=ranks, size=self._group.size))
            return False
        plans = [self._plan() if self.is_first_rank else Plan()]
        if self._group.size > 1:
            dist.broadcast_object_list(plans)
        plan = plans[0]
        if problem := plan.problem or self._check_shared(plan.token):
            self._keeper.cannot_keep(problem)
            return False
        self._token = plan.token
        self.newest = plan.newest
        self.set_aside = plan.set_aside
        if self.is_first_rank and self._is_on_pod_disk():
            self._keeper.warn(ON_POD_DISK.format(folder=self._folders[0]))
        if self.is_first_rank and self.newest is not None:
            log.warning("paceline: resuming at step %d, from %s", self.newest.record.step, self.newest.path)
        self._keeper.begin_agreement(self._group, self._device)
        return True

    def save(self, path: Path, write: Callable[[], object], step: int, is_last: bool, is_resumable: bool) -> bool:
        """Call `write`, and record the checkpoint. Return False on rank 0 if it is not known to be complete."""
        self._saves += 1
        with suppress(OSError):  # The framework then reports the same error.
            if self.is_first_rank:
                checkpoints.keep_previous(path, self._run)
            if self.is_first_rank or not path.is_file():
                checkpoints.begin(path, self._run)
        write()
        try:
            self._finish(path, SaveRecord(self._run, self._start, self._call, step, is_last, is_resumable))
        except Exception as error:  # The script's own save has succeeded, so it must not fail here.
            script_warnings.warn(NOT_RECORDED, path, error)
            return False
        return True

    def _finish(self, path: Path, record: SaveRecord) -> None:
        if problem := process_group.check_collectives(self._device):
            raise RuntimeError(problem)
        have_finished = self._group.meet(f"{self._token}/{self._saves}", FINISH_SECONDS if self.is_first_rank else 0.0)
        if self.is_first_rank and not have_finished:
            raise TimeoutError(f"not all ranks have finished their part within {FINISH_SECONDS:g} s")
        if self.is_first_rank:
            checkpoints.commit(path, record)

    def _plan(self) -> Plan:
        token = f".paceline-{os.urandom(8).hex()}"  # The script's random state must not change.
        try:
            unusable = checkpoints.incomplete(self._folders, self._run)
            # A checkpoint of this very start belongs to an earlier call or program, however alike that may be.
            earlier = [
                each for each in checkpoints.complete(self._folders, self._run) if each.record.start != self._start
            ]
            newest = None
            for found in (each for each in earlier if each.record.call == self._call):
                if checkpoints.is_intact(found):
                    newest = found
                    break
                unusable.append(found.path)
            for path in unusable:
                script_warnings.warn(SET_ASIDE, path, checkpoints.set_aside(path, self._run).name)
            if newest is None and (others := [each.path for each in earlier if each.record.call != self._call]):
                log.warning(f"paceline: {OTHER_CALL}", others[0])
            self._folders[0].mkdir(parents=True, exist_ok=True)
            (self._folders[0] / token).touch()
        except OSError as error:
            return Plan(UNUSABLE.format(folder=self._folders[0], error=error))
        return Plan("", token, newest, tuple(unusable))

    def _check_shared(self, token: str) -> str:
        """Return a problem unless all ranks see the file that rank 0 has created."""
        file = self._folders[0] / token
        deadline = time.monotonic() + VISIBLE_SECONDS
        while not os.path.exists(file) and time.monotonic() < deadline:
            time.sleep(0.1)
        seen = [os.path.exists(file)] * self._group.size
        if self._group.size > 1:
            dist.all_gather_object(seen, seen[0])
        if self.is_first_rank:
            with suppress(OSError):
                file.unlink()
        return "" if all(seen) else NOT_SHARED.format(folder=self._folders[0])

    def _is_on_pod_disk(self) -> bool:
        settings = self._keeper.settings
        folder = Path(os.path.realpath(self._folders[0]))
        is_copied = settings.stores_working_directory and Path.cwd() in (folder, *folder.parents)
        return settings.is_in_pod and not is_copied and mounts.volume_of(folder) is None
