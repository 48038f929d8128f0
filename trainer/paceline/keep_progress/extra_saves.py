"""Make saves between the script's own, while the training pauses only for a copy to the machine's memory or disk.

1. A few times between two saves, at a boundary that they have agreed on, the ranks exchange their state in one small
   collective. From that, each of them computes the same decision, and the boundary of the next exchange.
2. If a save is due, the framework writes it into a staging folder, and the ranks exchange whether that has worked.
   If the memory allows it, the large files are only copied into buffers; see `_torch/deferred_files.py`.
3. A thread in each rank writes those to the volume, one of each machine moves the staged files there, and all report
   to the store.
4. Once all have reported, the thread of rank 0 writes the record, without which no attempt uses the save.

Any other save cancels the threads, because it is newer.
"""

from __future__ import annotations

import logging
import math
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import torch

from paceline.keep_progress import fingerprints, save_schedule, staging
from paceline.keep_progress._torch import process_group
from paceline.keep_progress._torch.deferred_files import DeferredFile, DeferredFiles, Writer
from paceline.keep_progress.agreement import JOIN_SECONDS, PREFIX
from paceline.keep_progress.keeper import Keeper
from paceline.keep_progress.save_schedule import DIRECT, Room, SaveCost
from paceline_core.diagnosis.script_progress import STAGING_PREFIX, WRITING_THREAD

TRAINED_BYTES = 16  # Of a checkpoint, for each trained value: two copies in float32, and Adam's two moments.
TIMED_STEPS = 20
APPROACH = 0.8  # Of the time until a save is due, after which the ranks exchange their state again.
PEER_SECONDS = 3600.0  # Rank 0 waits this long for the other machines' writes.
NOT_FINITE = "its weights are not finite"
log = logging.getLogger("paceline")


class RankStatus(NamedTuple):
    """One rank's part of an exchange."""

    room: Room
    is_writing: bool
    can_save: bool
    waited: float  # Seconds since the last save.
    step_seconds: float
    costs: list[SaveCost]
    own_bytes: int
    all_bytes: int


class ExtraSaves:
    """The extra saves of one call on one rank. Only the training thread calls its methods, in the same order on all."""

    def __init__(self, keeper: Keeper, call: Path) -> None:
        self._keeper = keeper
        self._call = call
        self._group = process_group.current()
        self._boundaries = 0
        self._next_exchange = 2  # The first step includes the warm-up.
        self._saved_at = self._stepped_at = time.monotonic()
        self._has_script_saved = False
        self._steps = deque[float](maxlen=TIMED_STEPS)  # The seconds of those that no write has slowed down.
        self._costs: list[SaveCost] = []
        self._write: _Write | None = None
        self._said: set[str] = set()
        self.deferred = DeferredFiles()
        self._may_defer = False
        self._has_failed = False  # The framework may need the files that it has just written.
        for folder in keeper.settings.staging:  # An earlier attempt may have been killed during its copy.
            shutil.rmtree(self._staging_in(folder), ignore_errors=True)

    def supersede(self, is_of_script: bool = False) -> None:
        """Cancel a write that is still running, because a newer save begins or the call ends."""
        self._has_script_saved |= is_of_script
        self._saved_at = time.monotonic()
        if self._write is not None:
            self._write.cancel()
            self._write = None

    def is_due(self, model: torch.nn.Module | None, can_save: Callable[[], bool]) -> str | None:
        """Count a boundary. If a save is due at it, return its staging folder, or DIRECT. Otherwise return None."""
        self._time_step()
        self._boundaries += 1
        fixed = self._keeper.settings.save_seconds
        if fixed == 0 or self._boundaries < self._next_exchange:
            return None
        ranks = self._exchange(model, can_save())
        first = ranks[0]
        rooms = [each.room for each in ranks]
        size = max(each.all_bytes for each in ranks) if all(each.can_save for each in ranks) else None
        folder = save_schedule.staging_folder(rooms, size or 0)
        interval = fixed or save_schedule.interval(first.costs, first.own_bytes, is_staged=folder != DIRECT)
        is_ready = first.waited >= interval and not any(each.is_writing for each in ranks)
        seconds = interval if is_ready else max(interval - first.waited, first.step_seconds)
        self._next_exchange = self._boundaries + max(1, int(APPROACH * seconds / first.step_seconds))
        if size is None or not is_ready:
            return None
        if obstacle := save_schedule.obstacle(rooms, size, self._has_script_saved):
            self._say(f"no extra saves are made while {obstacle}")
            return None
        self._may_defer = save_schedule.fits_in_memory(rooms, size) and not self._has_failed
        return folder

    def save(
        self,
        folder: Path,
        parent: str,
        model: torch.nn.Module,
        writers: Iterable[Writer],
        write: Callable[[Path], str],
        commit: Callable[[], None],
    ) -> None:
        """Make the save `folder`. `write` fills a folder and returns a problem or "", and `commit` records the save."""
        self._saved_at = time.monotonic()
        written = folder if parent == DIRECT else self._staging_in(parent) / folder.name
        with self.deferred.deferring(written, writers if self._may_defer else ()):
            problem = write(written) or ("" if _is_finite(model) else NOT_FINITE)
        files, self.deferred.files = self.deferred.files, []
        problem = next(filter(None, process_group.from_all_ranks(problem)), "")
        self._stepped_at = time.monotonic()
        pause = self._stepped_at - self._saved_at
        self._keeper.extra_save_made(f"/{STAGING_PREFIX}/{folder.name}/", pause)
        if problem:
            self._has_failed |= problem != NOT_FINITE
            shutil.rmtree(written, ignore_errors=True)
            self._say(f"an extra save is discarded, because {problem}")
            return
        pause -= self.deferred.allocating_seconds
        self._write = _Write(SaveCost(pause, pause if parent == DIRECT else 0.0), files)
        self._write.start(lambda own: self._store(own, written, folder, commit))

    def _store(self, write: _Write, written: Path, folder: Path, commit: Callable[[], None]) -> None:
        """Run in the thread of a write."""
        failures = f"{PREFIX}{folder.name}/failures"
        is_first = self._group.rank == 0
        try:
            try:
                if written != folder:
                    staging.move(written, folder, write.canceled)
                for file in write.files:
                    staging.write_durably(file.write, folder / file.name, write.canceled)
            except Exception as error:  # Each library has errors of its own.
                log.warning("paceline: an extra save is discarded, because it cannot be stored: %s", error)
                self._group.store.add(failures, 1)
            if write.canceled.is_set() or not self._group.meet(folder.name, PEER_SECONDS * is_first, write.canceled):
                return
            with write.lock:
                if is_first and self._group.store.add(failures, 0):
                    shutil.rmtree(folder, ignore_errors=True)
                elif is_first and not write.canceled.is_set():
                    commit()
                    self._keeper.extra_save_stored(folder.name)
        except Exception as error:  # Each kind of store has errors of its own, and the training needs none of this.
            self._say(f"an extra save is discarded, because it cannot be recorded: {error}")

    def _time_step(self) -> None:
        now = time.monotonic()
        seconds, self._stepped_at = now - self._stepped_at, now
        if (write := self._write) is None:
            if self._boundaries:
                self._steps.append(seconds)
            return
        write.slowdown += seconds - median(self._steps)
        if write.seconds is not None:
            slowdown = min(max(0.0, write.slowdown), write.seconds)
            cost = SaveCost(write.cost.lost + slowdown, write.cost.stored + write.seconds)
            self._costs = [*self._costs, cost][-save_schedule.RECENT_SAVES :]
            self._write = None

    def _exchange(self, model: torch.nn.Module | None, can_save: bool) -> list[RankStatus]:
        settings = self._keeper.settings
        room = Room(0, 0, ())
        with suppress(OSError):
            room = staging.room(settings.staging, settings.may_stage_on_disk, self._call)
        room = room._replace(held=self.deferred.nbytes)
        sizes = (0, 0) if model is None else (checkpoint_bytes(model, is_own_shard=True), checkpoint_bytes(model))
        waited = time.monotonic() - self._saved_at
        step_seconds = max(median(self._steps), 1e-6)
        own = RankStatus(room, self._write is not None, can_save, waited, step_seconds, self._costs, *sizes)
        ranks = [RankStatus(*each) for each in process_group.from_all_ranks(own)]
        return [each._replace(room=Room(*each.room), costs=[SaveCost(*cost) for cost in each.costs]) for each in ranks]

    def _staging_in(self, parent: str) -> Path:
        return Path(parent, STAGING_PREFIX + self._keeper.settings.run_id)

    def _say(self, text: str) -> None:
        if self._group.rank == 0 and text not in self._said:
            self._said.add(text)
            log.warning("paceline: %s", text)


class _Write:
    """The background part of one save on one rank. `seconds` is its duration, once it has ended."""

    def __init__(self, cost: SaveCost, files: list[DeferredFile]) -> None:
        self.files = files
        self.cost = cost  # Before the write.
        self.slowdown = 0.0  # Seconds by which the steps meanwhile were longer than usual.
        self.seconds: float | None = None
        self.canceled = threading.Event()
        self.lock = threading.Lock()  # It is held while the save is recorded, which deletes others.

    def start(self, work: Callable[[_Write], None]) -> None:
        def run() -> None:
            began = time.monotonic()
            work(self)
            self.seconds = time.monotonic() - began

        self._thread = threading.Thread(target=run, name=WRITING_THREAD, daemon=True)
        self._thread.start()

    def cancel(self) -> None:
        with self.lock:
            self.canceled.set()
        self._thread.join(JOIN_SECONDS)  # The storage may hold it up for longer.


def checkpoint_bytes(model: torch.nn.Module, is_own_shard: bool = False) -> int:
    """Return an upper estimate of the size of a checkpoint, or of this rank's share of one."""
    return sum(
        (fingerprints.own_shard(each).numel() if is_own_shard else _whole_count(each))
        * (TRAINED_BYTES if each.requires_grad else each.element_size())
        for each in _parameters(model)
    )


def _parameters(model: torch.nn.Module) -> list[torch.Tensor]:
    return [each for each in model.parameters() if not torch.nn.parameter.is_lazy(each)]


def _whole_count(parameter: torch.Tensor) -> int:
    """Return the elements of a parameter on all ranks together. FSDP1's own count is that of this rank's part."""
    is_part = hasattr(parameter, "_fsdp_flattened")
    return int(getattr(parameter, "ds_numel", parameter.numel() * (process_group.current().size if is_part else 1)))


def _is_finite(model: torch.nn.Module) -> bool:
    shards = (fingerprints.own_shard(each).detach() for each in _parameters(model) if each.requires_grad)
    return all(math.isfinite(each.sum(dtype=torch.float32)) for each in shards if each.is_floating_point())
