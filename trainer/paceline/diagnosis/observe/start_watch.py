"""Watch a process from its import of torch until it trains, and keep its position in `attempts/starts/`.

A thread reads the main thread's stack, so the script runs no code for this. Whether the process is a rank or a launcher
shows in that stack too. Its file is rewritten in each period, and removed once the process trains or has succeeded.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist
from torch.utils.data import get_worker_info

from paceline.base._torch.fail_safe import TURNED_OFF
from paceline.base.files import private_writing
from paceline.diagnosis._torch import collective_waits, thread_stacks
from paceline.diagnosis._torch.thread_stacks import Frame
from paceline.diagnosis.observe import launcher_ranks
from paceline.diagnosis.observe.settings import Settings
from paceline.diagnosis.observe.start_files import FOLDER, PERIOD, StartRecord
from paceline.diagnosis.records.encoding import json_line
from paceline.diagnosis.stalls import own_stacks, working_threads
from paceline.diagnosis.stalls.activity import WorkDetector
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline_core.backports import zip
from paceline_core.failures.starts import StartStage

log = logging.getLogger("paceline")


class StartWatch:
    """A thread that records where one process is until it starts training.

    `others_train` returns True once any rank of the job has begun its log.
    """

    def __init__(self, settings: Settings, node: str, others_train: Callable[[], bool]) -> None:
        self._file = Path(settings.folder, FOLDER, f"{settings.observer}.{os.getpid()}.json")
        self._node = node
        self._others_train = others_train
        self._process = os.getpid()
        self._watched = threading.main_thread().ident or 0
        self._line = ""
        self._moved = time.monotonic()
        self._frames: list[thread_stacks.Frame] = []
        self._worked = self._moved  # When the stack last changed, or there was activity.
        self._activity = WorkDetector(settings.stall_timeout / 4) if settings.stall_timeout else None
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="start", daemon=True)
        self._thread.start()

    def stop(self, seconds: float = 0.0) -> None:
        """Stop the thread, which removes the process's start file, and wait up to `seconds` for that."""
        if os.getpid() == self._process:  # A fork has no such thread.
            self._is_over.set()
            self._thread.join(seconds)

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # They are for the script's threads.
        has_written = False
        try:
            while not self._is_over.wait(PERIOD) and get_worker_info() is None:
                record = self._read()
                if record is None:
                    continue
                with suppress(OSError):  # The rank's log has the warning about a folder that cannot be written.
                    if record.rank is None and self._others_train():
                        break  # It is a launcher or a helper, and would never train.
                    self._file.parent.parent.mkdir(private_writing.FOLDER, parents=True, exist_ok=True)
                    self._file.parent.mkdir(private_writing.FOLDER, exist_ok=True)
                    has_written = True
                    private_writing.replace(self._file, json_line(record))
        except Exception as error:
            log.warning(TURNED_OFF, "the start", error)
        if has_written:
            with suppress(OSError):
                self._file.unlink()

    def _read(self) -> StartRecord | None:
        """Return the main thread's position. Return None once the script has ended, so the file keeps the last one."""
        threads = thread_stacks.of_all_threads()
        frames = threads.get(self._watched, [])
        if not frames or not threading.main_thread().is_alive():
            return None
        now = time.monotonic()
        line, _ = thread_stacks.line_and_call(frames)
        if line != self._line:
            self._line = line
            self._moved = now
        stage, rank, world_size = self._identify(frames)
        waiting = stage is StartStage.JOINING or own_stacks.is_waiting(
            frames, has_hidden_waits=stage is StartStage.JOINED
        )
        if frames != self._frames or self._has_worked(now, threads, waiting):
            self._frames = frames
            self._worked = now
        stacks = own_stacks.select(threads, self._watched)
        idle = IdleReport(now - self._moved, now - self._worked, stacks, waiting, True, node=self._node)
        return StartRecord(stage, rank, world_size, idle)

    def _has_worked(self, now: float, threads: Mapping[int, Sequence[Frame]], waiting: bool | None) -> bool:
        if self._activity is None:
            return False
        # Before the training, the device is not watched, so a call of torch may be waiting for a collective on it.
        on_device = collective_waits.has_group_on_device()
        waits = waiting is True or (on_device and waiting is None)
        return self._activity.has_worked(now, working_threads.of_this_process(threads, self._watched, waits, on_device))

    def _identify(self, frames: Sequence[thread_stacks.Frame]) -> tuple[StartStage, int | None, int | None]:
        if thread_stacks.is_in_launcher(frames):
            return StartStage.RENDEZVOUS if thread_stacks.is_in_rendezvous(frames) else StartStage.LAUNCHER, None, None
        if dist.is_available() and dist.is_initialized():
            return StartStage.JOINED, dist.get_rank(), dist.get_world_size()
        if not any(function == "init_process_group" for _, _, function in frames):
            return StartStage.ALONE, *launcher_ranks.of_process(os.environ)
        given = thread_stacks.arguments_of(self._watched, "init_process_group", ("rank", "world_size"))
        rank, world_size = (
            value if isinstance(value, int) and value >= 0 else launcher_ranks.number(os.environ.get(name))
            for value, name in zip(given or (None, None), ("RANK", "WORLD_SIZE"), strict=True)
        )
        return StartStage.JOINING, rank, world_size
