"""Keep the progress of one call of a framework's training loop: choose where it resumes, check that, and save.

An adapter tells this module about each *boundary*, which is a point between two steps at which the framework has
logged, evaluated and saved all that was due. Every save belongs to a boundary, and a resume returns to exactly that
point. If the script has written a checkpoint at that step, the save refers to it. Otherwise, before a stop and at the
end of the call, the framework writes one into Paceline's folder. It also does when `extra_saves.py` asks for that.

If a load or its check fails, the process holds a mixture of states. It then marks the save as rejected and ends with
`SaveRejected`, so that a new process tries the save before, or begins as the script asks.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch

from paceline.base import json_text
from paceline.base.files import mounts
from paceline.keep_progress import checkpoint_files, fingerprints, saves
from paceline.keep_progress._torch import process_group
from paceline.keep_progress._torch.deferred_files import DeferredFile, Writer
from paceline.keep_progress.branch import OwnSettings
from paceline.keep_progress.data_position import DataPosition
from paceline.keep_progress.extra_saves import ExtraSaves, checkpoint_bytes
from paceline.keep_progress.keeper import Keeper
from paceline.keep_progress.kept_state import KeptState, RankPart, TrainedObjects
from paceline.keep_progress.script_state import ScriptState
from paceline.keep_progress.start_plan import UNREADABLE, CallDescription, StartPlan, plan_start
from paceline_core.errors import SaveRejected
from paceline_core.failures import symptoms

FINISH_SECONDS = 120.0  # After its own part of a save, rank 0 waits this long for the other ranks.
VISIBLE_SECONDS = 65.0  # NFS may remember for 60 s that a file does not exist; see `acdirmax` in nfs(5).
OTHER_SIZE = (
    "its Trainer has {own} of the job's {size} ranks, so they may train separate models; on a machine without a GPU, "
    "Trainer needs use_cpu=True to train together"
)
NOT_SHARED = "{folder} is not the same folder on all ranks; save to a volume that all workers mount"
ON_POD_DISK = (
    "runPolicy.keepProgress saves to {folder}, which is on the pod's own disk, so a drain or a suspension loses the "
    "checkpoint; save to a persistent volume"
)
RANDOM_WORKERS = (
    "its DataLoader has persistent workers that draw random numbers, whose state cannot be saved after the first "
    "epoch; set persistent_workers to False"
)
NO_ROOM = "a rank cannot save the finished training in {folder}, which may lack the room"
UNFINISHED = "no restart resumes from step {step}, because not all ranks have finished their part of its save"
DELETES = "it deletes {file} from its checkpoints, so a crash loses the steps since the last stop"
BRANCHING = "paceline: branching from %s at step %d, with its checkpoint %s; what differs: %s"
NEW_RATE = "paceline: the learning rate is now %.4g, and was %.4g in that run%s"
NEXT_EPOCH = "; the data or its batches differ, so the next epoch begins"
log = logging.getLogger("paceline")


class Adapter(Protocol):
    """The part of a framework's adapter that a save needs."""

    def write_checkpoint(self, folder: Path) -> Path:
        """Have the framework save into a folder, without a rotation, an upload or a callback. Return its checkpoint."""

    def loop_state(self) -> dict[str, Any]:
        """Return the position of the framework's loop and its totals, as plain values."""

    def writers(self) -> Sequence[Writer]:
        """Return the functions with which the framework writes a file, and which need no other rank."""

    def loaded_names(self, checkpoint: Path, deferred: Sequence[DeferredFile]) -> Collection[str] | None:
        """Return the names of the tensors that the framework would load from a checkpoint, or None for all."""

    def later_checkpoints(self) -> Sequence[str]:
        """Return the script's checkpoints that the framework may yet load, such as the best one."""

    def delete_old_checkpoints(self) -> None:
        """Delete the script's checkpoints that the framework would have deleted at its last saves."""


class ScriptCheckpoint(NamedTuple):
    """A checkpoint that the script has written since the last boundary, with its files and weights at that time."""

    step: int
    path: Path
    files: Sequence[str]
    weights: Mapping[str, str]


class FrameworkCall:
    """One call of train() or fit() on one rank. All ranks call its methods in the same order."""

    def __init__(self, keeper: Keeper, device: torch.device) -> None:
        self.data = DataPosition()
        self.plan = StartPlan()
        self.part: RankPart | None = None  # Of the save from which this call resumes, until it is restored.
        self.state: KeptState | None = None  # It exists after `set_up`, unless the script's objects are unreadable.
        self.own_settings: OwnSettings | None = None  # For a branch, the adapter notes them before anything is loaded.
        self.is_of_branch = bool(keeper.settings.branch)  # Also once it resumes from a save of its own.
        self._keeper = keeper
        self._device = device
        self._group = process_group.current()
        self._first_weights: dict[str, str] = {}
        self._unreadable = ""
        self._objects: TrainedObjects  # They exist once `set_up` has been called.
        self._note = ""
        self._saves = 0
        self._boundaries = 0
        self._step: int | None = None  # Of the latest boundary.
        self._pending: ScriptCheckpoint | None = None
        self._extra: ExtraSaves  # It exists once `begin` has returned True.

    @property
    def checkpoint(self) -> str | None:
        """Return the checkpoint that the framework must load, or None if the call begins as the script asks."""
        return self.plan.checkpoint or None

    def begin(self, ranks: int, model: torch.nn.Module, describe: Callable[[], CallDescription]) -> bool:
        """Choose where to resume, and await a stop. Return False, with a warning, if nothing can be kept."""
        if ranks != self._group.size:
            self._keeper.cannot_keep(OTHER_SIZE.format(own=ranks, size=self._group.size))
            return False
        own = plan_start(self._keeper.settings, self._keeper.calls, describe) if self._group.rank == 0 else None
        self.plan = StartPlan(*json.loads(process_group.from_first_rank(json_text.dumps(own))))
        self._extra = ExtraSaves(self._keeper, Path(self.plan.call))
        if problem := self.plan.problem or self._check_shared():
            self._keeper.cannot_keep(problem)
            self.plan = StartPlan()
            return False
        with self._unless_unreadable():
            self._first_weights = fingerprints.of_model(model)
        if warning := self.plan.warning or self._pod_disk_warning():
            self._keeper.warn(warning)
        if (branch := self._keeper.settings.branch) and self.plan.is_branch and self._group.rank == 0:
            differences = "; ".join(branch["differences"]) or "nothing in the command or the manifest"
            log.warning(BRANCHING, branch["name"], self.plan.step, self.checkpoint, differences)
        elif self.checkpoint and self._group.rank == 0:
            log.warning("paceline: resuming at step %d, from %s", self.plan.step, self.checkpoint)
        if self.plan.save:
            with self.loading():
                rank = self._group.rank % self._saved_ranks() if self.plan.is_branch else self._group.rank
                self.part = RankPart(Path(self.plan.save), rank, self._device)
        self._keeper.begin_agreement(self._group, self._device, Path(self.plan.call).parent)
        return True

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Reject the save if the block fails while this call resumes from one, unless a fault explains the error."""
        try:
            yield
        except Exception as error:
            if not self.plan.save or symptoms.of_error(1, type(error).__name__, str(error)).symptom:
                raise
            reason = str(error) if type(error) is ValueError else f"{type(error).__name__}: {error}"
            if self.plan.is_branch:
                self._keeper.refuse_branch(f"at step {self.plan.step}, {reason}")
            saves.reject(Path(self.plan.save), reason)
            raise SaveRejected(f"the save of step {self.plan.step} cannot be resumed exactly: {reason}") from error

    def keeps_position(self, has_same_batches: bool = True) -> bool:
        """Return True if a branch continues within the saved epoch, and False if it begins the next one."""
        is_same = has_same_batches and self.plan.has_same_data and self._saved_ranks() == self._group.size
        self._note = "" if is_same else NEXT_EPOCH
        return is_same

    def set_up(self, objects: TrainedObjects, callbacks: Sequence[object], others: Mapping[str, object]) -> None:
        """Note the script's state, once the framework has set the training up and has told the callbacks."""
        self._objects = objects
        with self._unless_unreadable():
            script = ScriptState(callbacks, others, objects.model)
            self.state = KeptState(objects, script, self.data, self._device, is_alone=self._group.size == 1)

    def replay(self, batches: Iterator[Any]) -> None:
        """Read the epoch's batches up to the saved position, and check the last one."""
        assert self.part is not None
        end = object()
        while self.data.batches < self.part.data["batches"] and next(batches, end) is not end:
            pass
        with self.loading():
            self.data.end_replay(self.part.data)

    def restore(self) -> None:
        """Restore the rest of the save and check all of it, once the framework's loop is back at the boundary."""
        assert self.part is not None
        with self.loading():
            if self.state is None:
                raise ValueError(self._unreadable)
            self.state.restore(self.part, self.plan.is_branch)
            if self.plan.is_branch:
                self._apply_own_settings()
        self._keeper.has_begun = True
        self._step = self.plan.step
        self.part = None

    def script_saved(self, path: Path | None, step: int) -> None:
        """Note that the script has just written a checkpoint. `path` is None if no training could resume from it."""
        if path is None:
            return
        self._pending = ScriptCheckpoint(step, path, [], {})
        if self._group.rank == 0 and self.state is not None:
            with self._unless_unreadable():
                weights = fingerprints.of_model(self.state.model)
                self._pending = ScriptCheckpoint(step, path, checkpoint_files.names_in(path), weights)

    def at_boundary(self, adapter: Adapter, step: int, is_last: bool, has_old_workers: bool) -> None:
        """Record the script's checkpoint, save, and stop, as far as those are due.

        `has_old_workers` means that the loader's processes are those of an earlier epoch.
        """
        pending, self._pending = self._pending, None
        if self._keeper.is_signaled:  # What the script does about its signal is no part of an undisturbed run.
            adapter.delete_old_checkpoints()
            return
        self._boundaries += 1
        self._step = step
        if self._boundaries == 1 and (early := self._problem()):
            self._keeper.cannot_keep(early)
        problem = RANDOM_WORKERS if has_old_workers and self.plan.is_data_random and not is_last else ""
        save = partial(self._save, adapter, step, is_last, problem)
        if pending is not None and pending.step == step:
            save(pending)
        else:
            adapter.delete_old_checkpoints()
        if self._keeper.step_ended():
            self._keeper.save_and_stop(save, step)
        elif is_last and all(process_group.from_all_ranks(self._has_room())):
            save()  # A later call may overwrite or delete the script's own.
        elif is_last:
            self._keeper.cannot_keep(self._problem() or NO_ROOM.format(folder=Path(self.plan.call).parent))
        else:
            self._save_extra_if_due(adapter, step, problem)

    def end(self, adapter: Adapter, error_type: type[BaseException] | None, *_: object) -> None:
        """Clean up when the framework's call returns or raises. No boundary follows the script's last saves."""
        self._extra.supersede()
        if error_type is None:
            adapter.delete_old_checkpoints()
        elif self._step is not None and issubclass(error_type, Exception):
            saves.note_failure(Path(self.plan.call), self._step, self._keeper.settings.start)

    def _saved_ranks(self) -> int:
        return len(list(Path(self.plan.save).glob("rank-*.pt")))

    def _apply_own_settings(self) -> None:
        if self.own_settings is None:
            raise ValueError("this release of the framework creates its scheduler where Paceline does not see it")
        _, optimizers, schedulers, _ = self._objects
        before = float(optimizers[0].param_groups[0]["lr"])
        self.own_settings.apply(optimizers, schedulers)
        if self._group.rank == 0:
            log.warning(NEW_RATE, float(optimizers[0].param_groups[0]["lr"]), before, self._note)

    def _save_extra_if_due(self, adapter: Adapter, step: int, problem: str) -> None:
        model = self.state.model if self.state else None
        if (parent := self._extra.is_due(model, lambda: not (problem or self._problem()))) is None or model is None:
            return
        folder = self._next_folder(step)
        later = adapter.later_checkpoints()
        name = Path()

        def write(written: Path) -> str:
            nonlocal name
            checkpoint, failure = self._write(adapter, written, step, "", None)
            name = checkpoint.relative_to(written)
            return failure

        self._extra.save(
            folder,
            parent,
            model,
            adapter.writers(),
            write,
            lambda: saves.commit(folder, step, False, folder / name, later, is_extra=True),
        )

    def _next_folder(self, step: int) -> Path:
        self._saves += 1
        return Path(self.plan.call, f"{step}-{self.plan.token}-{self._saves:06}")

    def _write(
        self, adapter: Adapter, folder: Path, step: int, problem: str, of_script: ScriptCheckpoint | None
    ) -> tuple[Path, str]:
        """Write this rank's files of a save. Return the checkpoint, and why the save cannot count, or ""."""
        try:
            folder.mkdir(parents=True, exist_ok=True)
            checkpoint = of_script.path if of_script else adapter.write_checkpoint(folder)
            return checkpoint, problem or self._write_part(adapter, folder, checkpoint, of_script)
        except Exception as error:  # The training does not depend on this save.
            return folder, f"the save of step {step} has failed: {type(error).__name__}: {error}"

    def _save(
        self, adapter: Adapter, step: int, is_last: bool, problem: str, of_script: ScriptCheckpoint | None = None
    ) -> Path | None:
        """Make a save, unless there is a `problem`. On rank 0, return its folder if it counts."""
        self._extra.supersede(is_of_script=of_script is not None)
        folder = self._next_folder(step)
        checkpoint, problem = self._write(adapter, folder, step, problem, of_script)
        if problem:
            with suppress(OSError):
                saves.reject(folder, problem)
        if not self._await_ranks(step):
            return None
        try:
            if problem := problem or saves.rejection(folder) or _deleted_file(of_script):
                raise ValueError(problem)
            saves.commit(folder, step, is_last, checkpoint, adapter.later_checkpoints())
        except (OSError, ValueError) as error:
            shutil.rmtree(folder, ignore_errors=True)
            self._keeper.cannot_keep(str(error))
            return None
        finally:
            adapter.delete_old_checkpoints()
        return folder

    def _write_part(self, adapter: Adapter, folder: Path, checkpoint: Path, of_script: ScriptCheckpoint | None) -> str:
        """Write this rank's part. Return why a restart could not use it, or ""."""
        if problem := process_group.check_collectives(self._device) or self._problem():
            return problem
        assert self.state is not None
        model = self.state.model
        now = fingerprints.of_model(model)
        loaded = adapter.loaded_names(checkpoint, self._extra.deferred.files) if self._group.rank == 0 else None
        named = model.named_parameters(remove_duplicate=False)
        saved = {id(each) for name, each in named if loaded is None or name in loaded}
        left_out = [
            name
            for name, each in fingerprints.model_tensors(model).items()
            if (id(each) not in saved and (each.requires_grad or now[name] != self._first_weights.get(name)))
            or (of_script and of_script.weights.get(name, now[name]) != now[name])
        ]
        self.state.write(saves.part_of(folder, self._group.rank), adapter.loop_state(), now, left_out)
        return ""

    def _has_room(self) -> bool:
        """Return True if a save should succeed. One that fails may leave the other ranks in its collectives."""
        if self._problem() or self.state is None:
            return False
        with suppress(OSError):
            size = checkpoint_bytes(self.state.model)
            return os.access(self.plan.call, os.W_OK) and shutil.disk_usage(self.plan.call).free > size
        return False

    def _problem(self) -> str:
        """Return why a restart could not restore this rank's state as it is now, or ""."""
        if self.state is not None and not self._unreadable:
            with self._unless_unreadable():
                return self.state.script.problem()
        return self._unreadable

    @contextmanager
    def _unless_unreadable(self) -> Iterator[None]:
        """Keep an error in reading the script's objects, which may be of any kind, from ending the training."""
        try:
            yield
        except Exception as error:
            self._unreadable = UNREADABLE.format(error=error)

    def _await_ranks(self, step: int) -> bool:
        """Return True on rank 0 once all ranks have written their parts. The other ranks do not wait."""
        is_first = self._group.rank == 0
        with suppress(Exception):  # Each kind of store has errors of its own.
            if self._group.meet(f"{self.plan.token}/{self._saves}", FINISH_SECONDS if is_first else 0.0):
                return is_first
        if is_first:
            self._keeper.warn(UNFINISHED.format(step=step))
        return False

    def _check_shared(self) -> str:
        """Return a problem unless all ranks see the call's folder as rank 0 has left it."""
        file = Path(self.plan.call, f"began-{self._keeper.settings.start}")
        deadline = time.monotonic() + VISIBLE_SECONDS
        while not os.path.exists(file) and time.monotonic() < deadline:
            time.sleep(0.1)
        is_shared = all(process_group.from_all_ranks(os.path.exists(file)))
        return "" if is_shared else NOT_SHARED.format(folder=Path(self.plan.call).parent)

    def _pod_disk_warning(self) -> str:
        settings = self._keeper.settings
        folder = Path(self.plan.call).parent
        is_copied = settings.stores_working_directory and folder.is_relative_to(Path.cwd())
        is_lost = settings.is_in_pod and not is_copied and mounts.volume_of(folder) is None
        return ON_POD_DISK.format(folder=folder) if is_lost else ""


def _deleted_file(checkpoint: ScriptCheckpoint | None) -> str:
    """Return a problem if the script has deleted a file of its checkpoint since the framework wrote it."""
    deleted = set(checkpoint.files).difference(checkpoint_files.names_in(checkpoint.path)) if checkpoint else ()
    return DELETES.format(file=min(deleted)) if deleted else ""
