"""The part of `paceline observe` that runs inside a training process."""

import atexit
import logging
import math
import multiprocessing.util
import os
import platform
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from paceline.base._torch import device as devices
from paceline.base._torch.exit_code import Exits
from paceline.base.terminal import script_warnings
from paceline.diagnosis._torch import collective_waits, thread_stacks
from paceline.diagnosis.observe import exception_notes, rank_logs, rank_pages
from paceline.diagnosis.observe.collective_notes import CollectiveNote
from paceline.diagnosis.observe.log_thread import LogThread
from paceline.diagnosis.observe.rank_logs import RECORD_STEPS, LogEntry, LogName, LogWriter
from paceline.diagnosis.observe.settings import VARIABLE, Settings
from paceline.diagnosis.observe.start_watch import StartWatch
from paceline.diagnosis.observe.step_profiler import StepProfiler
from paceline.diagnosis.probe import failure, forward_calls
from paceline.diagnosis.probe.machine_state import MachineState
from paceline.diagnosis.probe.phase_hooks import PhaseHooks
from paceline.diagnosis.probe.probe import Probe
from paceline.diagnosis.probe.script_hooks import ScriptHooks, TrainedModel
from paceline.diagnosis.probe.step_record import StepRecords
from paceline.diagnosis.probe.step_rows import LastStep
from paceline.diagnosis.probe.wait_time import Waiting
from paceline.diagnosis.stalls import lingering, own_stacks
from paceline.diagnosis.stalls.idle_watch import IdleWatch, read_traffic, thread_to_show
from paceline_core import versions
from paceline_core.diagnosis import health, samples
from paceline_core.diagnosis.script_progress import Keeping
from paceline_core.failures import separate_groups, stalls
from paceline_core.failures.states import ProcessEnd, Traffic
from paceline_core.lifecycle.timeouts import Timeouts

START_SECONDS = 0.5  # The longest wait of the training thread for the folder, when torch is imported.
IDLE_SECONDS = 10.0  # A rank without progress writes its stacks from then on.
NOT_MEASURED = "paceline: rank {} continues without being measured"
log = logging.getLogger("paceline")


class ObservedRank:
    """The measurement state of one process that has imported torch.

    The process starts logging as a rank once it trains. A process that it forks before then may become a rank too.

    The training thread only queues steps, and notes their number in a local file. Only other threads access the run
    folder, because that access may hang.
    """

    def __init__(self) -> None:
        self._settings = Settings.from_environment(os.environ)
        self._folder = Path(self._settings.folder)
        self._previous_attempt = 0
        self._listing = threading.Thread(target=self._list_attempts, name="attempts", daemon=True)
        self._listing.start()
        self._listing.join(START_SECONDS)
        neighbours = os.environ.get("LOCAL_WORLD_SIZE", "")
        self._node = self._settings.node or platform.node()
        self.machine = MachineState(self._node, max(1, int(neighbours)) if neighbours.isdigit() else 1)
        self._profiler = StepProfiler(key=self._settings.profile_key)
        self._probe = Probe.on(self.machine, (self._profiler.step_ended,), self._settings.samples_stacks)
        self.rank: int | None = None  # In its process group, once it trains in one.
        self._steps = 0
        self._optimizer_calls = 0
        self._has_started = False
        self._failure: ProcessEnd | None = None
        self._step_note: exception_notes.StepNote | None = None
        self._end_log: Callable[[], object] = lambda: None
        self._start = StartWatch(self._settings, self._node, self._others_train)
        atexit.register(self._end_start)
        self.observe_ddp = ScriptHooks(self._probe, self, note=CollectiveNote(self._settings).set).observe_ddp

    def started(self, model: TrainedModel, phase_hooks: PhaseHooks) -> Waiting:
        """Start the thread that writes this rank's log, when training begins. Return the tracker of its waits."""
        self._start.stop()
        in_group = dist.is_available() and dist.is_initialized()
        rank, world_size = (dist.get_rank(), dist.get_world_size()) if in_group else (0, 1)
        if world_size > 1:
            self.rank = rank
            os.environ.pop(VARIABLE, None)  # Its children, such as loaders, are not ranks.
        if world_size == 1 or not model.is_data_parallel(world_size):
            phase_hooks.inputs.stop()
        probe = replace(self._probe, sample_limit=samples.limit_for(world_size))
        self._phase_hooks = phase_hooks
        self.machine.set_up(launcher=separate_groups.launcher_of(os.environ, sys.modules))
        self._reporter = probe.reporter(phase_hooks.device)
        self._records = StepRecords(probe, self._reporter, phase_hooks)
        backend = dist.get_backend() if in_group else ""
        self._software = devices.name(phase_hooks.device), str(backend), str(torch.__version__)
        self._gpu = devices.uuid(phase_hooks.device)
        if in_group:
            if rank == 0:
                probe.progress.previous_steps = exception_notes.last_step(self._settings, rank)
            self._step_note = exception_notes.StepNote(self._settings, rank, self._gpu or "")
        self._name = LogName(rank, world_size, self._settings.observer)
        self._place: tuple[int, LogName] | None = None  # The previous attempt, and the log's final name.
        self._training_thread = threading.get_ident()
        limit = min(self._settings.stall_seconds, stalls.notice(self._settings.stall_timeout or math.inf))
        self._watch = IdleWatch(phase_hooks.clock, probe.sampler.loaders, self._node, min(IDLE_SECONDS, limit / 2))
        self._port = rank_pages.serve(probe.trace, self._profiler) if self._settings.is_supervised else 0
        may_dump = bool(self._settings.stall_timeout)
        self._log = LogThread(self, self._folder, may_dump, probe.progress.wake, NOT_MEASURED.format(rank))
        self._log.start()
        self._has_started = True
        # A process that multiprocessing has forked skips atexit. A finalizer runs once, and only in this process.
        exits = Exits()
        end = multiprocessing.util.Finalize(None, self._end, (exits,), exitpriority=0)
        atexit.register(end)
        self._end_log = end
        if world_size > 1 and threading.current_thread() is threading.main_thread():
            threading.Thread(target=self._end_if_lingering, args=(exits, end), name="script-end", daemon=True).start()
        return Waiting(phase_hooks)

    def step_begins(self, optimizer: torch.optim.Optimizer, counts: bool) -> None:
        """Count any optimizer's step as progress."""
        del optimizer, counts
        self._optimizer_calls += 1

    def step_ended(self, number: int) -> None:
        """Queue a finished step for the log. The step is dropped if the log cannot be written."""
        now = time.perf_counter()
        self._steps = number
        if self._step_note is not None:
            self._step_note.set(self._steps)
        if now > self._log.queues_until:
            self._records.replayed(self._steps)
            return
        latency = now - (self._phase_hooks.clock.last_gradient or now)
        self._records.finish(self._steps, LastStep(self._steps, 0, True, ""), latency, (0, 0))

    def report(self, values: dict[str, Any]) -> None:
        """Queue the values that the script passes to paceline.report(). A loss replaces the measured one."""
        if self._has_started and self._log.queues_until:
            self._reporter.report(values)

    def report_keeping(self, keeping: Keeping) -> None:
        """Pass the state of `runPolicy.keepProgress` to the coordinator."""
        self._probe.progress.set_keeping(keeping)

    def flush_reports(self) -> None:
        """Complete the log, because this process is about to be terminated."""
        self._end_log()

    def _end_if_lingering(self, exits: Exits, end_log: Callable[[], object]) -> None:
        """Record the script's failure if other threads keep the process alive after the main thread has failed.

        Otherwise the other ranks would wait for this one forever. A supervised process also exits.
        """
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        threading.main_thread().join()
        error = getattr(sys, "last_value", None) or exits.failed()
        seconds = Timeouts.from_environment(os.environ).lingering
        if error is None or not (idle := lingering.wait_until_idle(seconds)):
            return
        log.error(f"paceline: {lingering.ENDING}", f"worker-{self.rank}", ", ".join(idle), seconds)
        end_log()
        if self._settings.is_supervised:
            with suppress(OSError, ValueError):
                exception_notes.note(error, self._settings, self.rank)
                sys.stdout.flush()
            os._exit(failure.end_of(error).code or 1)

    def _list_attempts(self) -> None:
        with suppress(OSError):  # Writing then fails too, with a warning.
            self._previous_attempt = max(rank_logs.attempts(self._folder), default=0)

    def _others_train(self) -> bool:
        return max(rank_logs.attempts(self._folder), default=0) > self._previous_attempt

    def _end_start(self) -> None:
        if getattr(sys, "last_value", None) is None:  # The last position of a process that fails stays.
            self._start.stop(START_SECONDS)

    @property
    def period(self) -> float:
        """Return the seconds between two records."""
        return self._reporter.period

    def open_log(self) -> LogWriter:
        """Create the log. A process without a process group first claims a rank. Raises OSError."""
        self._listing.join()
        if self._name.world_size > 1:
            self._place = self._previous_attempt, self._name
        self._place = self._place or rank_logs.join_others(self._folder, self._name.observer)
        writer = LogWriter(self._folder, *self._place)
        self._probe.trace.replica = f"worker-{self._place[1].rank}"
        # Only now do processes without a group know which of them is the first.
        if self._place[1].rank == 0 and versions.is_newer_than_tested(torch.__version__):
            script_warnings.warn("%s", versions.untested_warning(torch.__version__))
        return writer

    def log_ended(self) -> None:
        """Stop sampling stacks, and write the trace."""
        self._probe.sampler.stop()
        with suppress(OSError):  # The trace is only informational.
            self._probe.trace.write(self._settings.output)

    def take_records(self, is_last: bool) -> Iterator[LogEntry]:
        """Yield the measurements since the last call, with the rank's state."""
        may_get_loss = self._reporter.knows_loss or self._steps <= 1  # The script reports it after the step.
        steps, values = self._reporter.take(everything=is_last or not may_get_loss)
        facts, sampled = self._reporter.take_details(is_last)
        if facts is not None and self.rank is None:
            facts = replace(facts, notes=(*facts.notes, *_note_unused_gpus(self._phase_hooks.device)))
        other_work = self._optimizer_calls, self._phase_hooks.clock.last_evaluation
        thread = thread_to_show(self._training_thread)
        timeout = collective_waits.timeout_seconds()
        _, idle = self._watch.poll(thread, True, other_work, timeout)
        idle = None if is_last else idle  # The script has ended, and its thread waits for this one.
        stacks = own_stacks.select(thread_stacks.of_all_threads(), thread) if self._settings.is_private else None
        software, gpu = (self._software, self._gpu) if facts else (None, None)
        process = self._log.dump_target(thread, True, timeout)
        record = LogEntry(steps, facts, sampled, idle, software, stacks=stacks, gpu=gpu, process=process)
        yield from replace(record, is_blocked=self._watch.is_blocked, port=self._port, values=values).split(
            RECORD_STEPS
        )
        if is_last:
            end = self._failure
            if end is not None and end.is_victim:
                end = replace(end, traffic=read_traffic())
            elif end is None and (calls := forward_calls.of_process().read()):  # The others may wait for this rank.
                end = ProcessEnd(0, traffic=Traffic({}, forward_calls=calls))
            yield LogEntry(is_last=True, end=end)

    def _end(self, exits: Exits) -> None:
        error = getattr(sys, "last_value", None) or exits.failed()
        with suppress(Exception):  # The error's __str__ may fail.
            self._failure = None if error is None else failure.end_of(error)
        self._profiler.close()
        self._probe.script_ended(self._failure)
        self._log.end()


def _note_unused_gpus(device: torch.device) -> list[str]:
    """Return a note, in a list, if a single-process job leaves visible GPUs unused. Otherwise return []."""
    used, visible = devices.used_and_visible(device) or (0, 0)
    return [health.UNUSED_GPUS.format(used=used, visible=visible)] if 0 < used < visible else []
