"""Feed the ranks' records to the statistics that `paceline run` uses, and say which ranks are missing or hang.

`paceline observe` and the coordinator of the launcher Command call `add` for each record, `expect` with the ranks that
have a log, and `find_stall` from time to time. `conclude` explains the end. A running rank writes a record every few
seconds, even without a step, so its log shows which of these states it is in:

* An *idle* rank has made no progress, and its records say where it stands. It stays idle until it makes a step, or
  until its records have had no such report for `QUIET_SECONDS`.
* A *silent* rank has written nothing for `QUIET_SECONDS` while others have, as when a call holds the GIL or its
  machine is lost. It gets a report without stacks. A short `--stall-seconds` lowers this to `MIN_QUIET_SECONDS`.
* A *missing* rank has no readable log, for example because its machine does not share the run folder.
* A rank is *left out* if it is missing, or has been silent for `SILENT_SECONDS`. The others' steps are then analyzed
  without it.

The `StallTracker` gets the reports of the idle and silent ranks. It decides how long they must last to be a stall, and
how long a stall explains the failures after it. Nothing here ends a stall, but `hang` is one that may be ended.
"""

from collections.abc import Mapping, Sequence, Set
from dataclasses import replace

from msgspec import structs

from paceline.base.terminal import standard_streams
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.progress_tracker import EarlierLedger, WorkerReport
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.analysis.training_statistics import TrainingStatistics
from paceline.diagnosis.observe import outcome
from paceline.diagnosis.observe.ends import CommandEnd
from paceline.diagnosis.observe.outcome import Conclusion
from paceline.diagnosis.observe.rank_logs import LogEntry
from paceline.diagnosis.reports.loss_curves import LossCurves
from paceline.diagnosis.reports.step_history import OnSteps, StepHistory
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.tracker import Event, Stall, StallTracker
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core import versions
from paceline_core.diagnosis import health
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.failures.explanation import with_untested_torch
from paceline_core.failures.process import Process
from paceline_core.failures.starts import Starting
from paceline_core.failures.states import ProcessEnd
from paceline_core.reporting.number_ranges import worker_names
from paceline_core.status import Status

SILENT_SECONDS = 60.0  # The others are analyzed without a rank that has written nothing for this long.
QUIET_SECONDS = 10.0  # A rank writes several records in this time, and one that fails has exited after it.
MIN_QUIET_SECONDS = 3.0  # More than the time between two records.
MISSING = (
    "there are no measurements of {missing}, so this covers {present} of {size} ranks, and waiting for the others "
    "counts as communication; if they run on other machines, give all the same --run-dir on a shared file system"
)


class JobStatistics:
    """The statistics of one attempt of an observed job. The object also implements `ActiveWorkers`.

    By default, it creates its own metrics, keeps no step log, and detects stalls with the user's `stall_seconds`. Pass
    `instruments`, `log` or `stalls` to replace those defaults. Times are from time.monotonic.
    """

    def __init__(
        self,
        job: Job,
        stall_seconds: float | None,
        instruments: Instruments | None = None,
        log: StepLog | None = None,
        stalls: StallTracker | None = None,
        earlier: EarlierLedger = lambda: Ledger(0.0),
        on_steps: OnSteps | None = None,
    ) -> None:
        self.metrics = instruments or metrics.of_server(job.name, 0, job.level)
        self.left_out = set[int]()
        self.ended: dict[int, ProcessEnd] = {}
        self.idle: dict[int, IdleReport] = {}
        self.stalls = stalls or StallTracker(stall_seconds)
        self.hang: Stall | None = None  # All ranks have stood still for the stall timeout, as far as their logs show.
        self._job = job
        self._quiet = min(max(stall_seconds or QUIET_SECONDS, MIN_QUIET_SECONDS), QUIET_SECONDS)
        self._missing = set[int]()
        self._heard: dict[int, float] = {}  # When each running rank's latest record was read.
        self._last_heard: dict[int, float] = {}  # The same for all ranks.
        self._idle_at: dict[int, float] = {}
        self._untested_torch = ""  # A rank that is killed cannot name it in its end.
        self._is_silent = False  # No log grows.
        self.history = StepHistory(job.world_size, on_steps)
        self.measured = TrainingStatistics(job, self.metrics, self, self.history, log or StepLog(None), earlier)

    def is_training(self, worker: int) -> bool:
        """Return True if the rank's log is growing."""
        return worker not in self.left_out and worker not in self.ended

    def losses(self) -> LossCurves:
        """Return the curves of the loss and the learning rate."""
        return structs.replace(self.history.losses(), has_own_steps=self.measured.has_own_steps)

    def all_train(self) -> bool:
        """Return True if every rank's log is growing."""
        return not (self.left_out or self.ended)

    def total_steps(self) -> None:
        """Return None, because the script does not declare its steps."""

    def expect(self, ranks: Set[int], now: float) -> None:
        """Set the ranks that have a readable log."""
        self._heard = {rank: self._heard.get(rank, now) for rank in ranks - self.ended.keys()}
        self._missing = set(range(self._job.world_size)) - ranks
        latest = max(self._heard.values(), default=now)
        self.left_out = self._missing | {rank for rank, at in self._heard.items() if latest - at > SILENT_SECONDS}
        self.metrics.set(metrics.CONNECTED, len(self._heard.keys() - self.left_out))

    def add(self, rank: int, record: LogEntry, now: float) -> list[WorkerReport]:
        """Add a rank's record, as `log_reader` returns it. Return the reports that `measured` has counted."""
        self._heard[rank] = now
        # The exception that ends a wait looks like progress at first.
        if record.steps or now > self._idle_at.get(rank, now) + QUIET_SECONDS:
            self.idle.pop(rank, None)
        if record.is_last:
            self.ended[rank] = record.end or ProcessEnd(0)
            del self._heard[rank]
            if record.end is None or not record.end.code:
                self.idle.pop(rank, None)
        elif record.idle is not None:
            self.idle[rank] = record.idle
            self._idle_at[rank] = now
        self._last_heard[rank] = now
        if record.software is not None and versions.is_newer_than_tested(record.software[2]):
            self._untested_torch = record.software[2]
        if record.samples is not None:
            self.measured.diagnosis.add_samples(rank, record.samples.samples())
        facts = None if record.facts is None else replace(record.facts, is_observed=True)
        if facts is not None and self._job.world_size > 1:  # Each of the processes side by side may have its own GPU.
            facts = replace(facts, notes=tuple(note for note in facts.notes if not health.is_about_unused_gpus(note)))
        counted = self.measured.report(rank, record.steps, record.values, facts)
        for _ in () if self._job.is_ring else record.steps:  # Each step of an independent process is an update.
            self.measured.applied(self.measured.version + 1, {rank: 0}, None)
        return counted

    @property
    def has_finished(self) -> bool:
        """Return True if the script has ended without an error, so that a later start is another program."""
        return bool(self.ended) and not self._heard and not any(end.code for end in self.ended.values())

    def processes(self, reports: Mapping[int, IdleReport]) -> dict[int, Process]:
        """Return the last known state of each rank."""
        return {
            each.worker: Process(
                each.worker,
                self.measured.diagnosis.facts[each.worker].node,
                self.measured.last_step(each.worker) or (0 if each.worker in self.ended else None),
                reports[each.worker].position() if each.worker in reports else None,
                self.ended.get(each.worker),
                each.memory,
            )
            for each in self.measured.status(is_running=False).workers
        }

    def reports(self, observers: Mapping[int, str], commands: Mapping[str, CommandEnd]) -> dict[int, IdleReport]:
        """Return the idle ranks' reports, and one for each rank that stopped reporting while the others wait.

        A launcher stops its ranks at the first failure, so their silence after that means nothing.
        """
        heard = self._last_heard
        latest = max(heard.values(), default=0.0)
        failed = [rank for rank, end in self.ended.items() if end.code]
        failed += [rank for each in commands.values() for rank, end in each.ranks.items() if not end.is_stopped]
        last_ranks = {observers.get(rank): rank for rank in sorted(heard, key=heard.__getitem__)}
        failed += [last_ranks[name] for name, each in commands.items() if each.exit_code and name in last_ranks]
        first_end = min((heard[rank] for rank in failed if rank in heard), default=latest)
        waited = max((report.seconds for report in self.idle.values()), default=0.0)
        waiting = {rank for rank, report in self.idle.items() if report.waiting}
        return self.idle | {
            rank: IdleReport(latest - at, latest - at, (), None, native=True, frozen=True)
            for rank, at in self._heard.items()
            if first_end - at > self._quiet and latest - at < waited + SILENT_SECONDS and rank not in waiting
        }

    def find_stall(
        self,
        now: float,
        observers: Mapping[int, str],
        commands: Mapping[str, CommandEnd],
        starting: Mapping[int, IdleReport] | None = None,
    ) -> None:
        """Update `stalls` and `hang`, and print any change. `starting` has reports of ranks that have no log yet."""
        self._is_silent = now - max(self._heard.values(), default=now) > SILENT_SECONDS
        self.hang = None
        reports = self.reports(observers, commands) | dict(starting or {})
        if not (reports or self.stalls.latest):
            return
        running = {rank for rank in self._heard if observers.get(rank) not in commands}
        is_at_rest = reports.keys() >= running - self.left_out
        processes = outcome.with_ends(self.processes(reports), observers, self._renumbered(commands))
        if starting:
            processes = {rank: each for rank, each in processes.items() if rank in observers}
            processes |= {rank: Process(rank, each.node, 0, each.position()) for rank, each in starting.items()}
        workers = list(processes.values())
        events = self.stalls.update(now, workers, reports, self.measured.typical_step_seconds(), is_at_rest)
        # A report is kept for a while after its rank has continued.
        is_current = all(self._idle_at[rank] == self._last_heard[rank] for rank in running & self.idle.keys())
        # A silent rank may only have lost its measurements, so each one must have been seen to stand still.
        if Event.STOOD_STILL in events and is_current and {*self.idle, *(starting or ())} >= running:
            self.hang = self.stalls.current
        if text := self.stalls.announcement(events):
            standard_streams.say(f"paceline: {text}")

    def conclude(
        self,
        now: float,
        observers: Mapping[int, str],
        commands: Mapping[str, CommandEnd],
        starting: Sequence[Starting] = (),
    ) -> Conclusion:
        """Return the job's outcome and its explanation. `observers` maps each rank that has a log to its observer."""
        self.find_stall(now, observers, commands)
        ranks = self.processes(self.reports(observers, commands))
        ranks = {rank: ranks[rank] for rank in (*self.ended, *ranks)}  # In the order in which their ends were read.
        if stall := self.stalls.latest:  # The steps after an aborted collective do not count.
            ranks = {rank: replace(each, step=stall.steps.get(rank, each.step)) for rank, each in ranks.items()}
        commands = self._renumbered(commands)
        result, found = outcome.conclude(ranks, observers, commands, stall.explanation if stall else None, starting)
        if found is not None:
            found = replace(found, message=with_untested_torch(found.message, self._untested_torch))
        return Conclusion(result, found)

    def _renumbered(self, commands: Mapping[str, CommandEnd]) -> dict[str, CommandEnd]:
        """Return the commands' ends with the script's own steps."""
        first = self.measured.first_step
        return {
            name: structs.replace(end, steps={rank: step and first + step for rank, step in end.steps.items()})
            for name, end in commands.items()
        }

    def notices(self) -> list[str]:
        """Return notices for the user about ranks that are missing, silent or without a process group."""
        notices = []
        size = self._job.world_size
        if not self._job.is_ring:
            notices.append(f"{size} processes trained without a process group, and are shown as asynchronous workers")
        if self._missing:
            missing = worker_names(sorted(self._missing))
            notices.append(MISSING.format(missing=missing, present=size - len(self._missing), size=size))
        if silent := set(self._heard) if self._is_silent else self.left_out - self._missing:
            notices.append(f"the measurements of {worker_names(sorted(silent))} have stopped")
        return notices

    def status(self, is_finished: bool) -> Status:
        """Return /status with the fields that an observed job has."""
        status = self.measured.status(is_running=False)
        states = dict.fromkeys(self.left_out, "lost") | dict.fromkeys(self._missing, "waiting")
        states |= dict.fromkeys(self.ended, "finished")
        for entry in status.workers:
            entry.state = states.get(entry.worker, "training")
            entry.done = entry.worker in self.ended
        status.updates_a_second = self.history.updates_a_second
        status.finished = is_finished
        status.missing = tuple(sorted(self._missing))
        status.stall = self.stalls.status
        return status
