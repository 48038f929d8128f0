"""Feed the ranks' records to the statistics that `paceline run` uses, and say which ranks are missing or hang."""

import statistics
from collections.abc import Set
from dataclasses import replace

import msgspec

from paceline.control.stalls import stacks, verdict
from paceline.control.stalls.idle_report import IdleReport
from paceline.control.stalls.verdict import Stall
from paceline.observe.rank_logs import Record
from paceline.reports.step_history import StepHistory
from paceline.telemetry import metrics
from paceline.telemetry.server.training_statistics import TrainingStatistics
from paceline_core import metric_series, stalls
from paceline_core.launch import Launch
from paceline_core.number_ranges import ranges
from paceline_core.status import StallStatus, Status

SILENT_SECONDS = 60.0  # The others are analyzed without a rank that has written nothing for this long.
MISSING = (
    "there are no measurements of {missing}, so this covers {present} of {size} ranks, and waiting for the others "
    "counts as communication; if they run on other machines, give all the same --run-dir on a shared file system"
)


class JobStatistics:
    """The statistics of one attempt, whose `Roster` it is too. Times are from time.monotonic."""

    def __init__(self, launch: Launch, stall_seconds: float) -> None:
        self.metrics = metrics.of_server(launch.training, 0, metric_series.level(launch.spec))
        self.left_out = set[int]()
        self.ended = set[int]()
        self.idle: dict[int, IdleReport] = {}
        self.stall: Stall | None = None
        self._launch = launch
        self._stall_seconds = stall_seconds
        self._missing = set[int]()
        self._heard: dict[int, float] = {}  # When each running rank's latest record was read.
        self._history = StepHistory(launch.world_size)
        self.measured = TrainingStatistics(launch, self.metrics, self, self._history)

    def is_training(self, worker: int) -> bool:
        """Return True if the rank's log is growing."""
        return worker not in self.left_out and worker not in self.ended

    def all_train(self) -> bool:
        """Return True if every rank's log is growing."""
        return not (self.left_out or self.ended)

    def total_steps(self) -> None:
        """Return None, because the script does not declare its steps."""

    def expect(self, ranks: Set[int], now: float) -> None:
        """Set the ranks that have a readable log."""
        self._heard = {rank: self._heard.get(rank, now) for rank in ranks - self.ended}
        self._missing = set(range(self._launch.world_size)) - ranks
        latest = max(self._heard.values(), default=now)
        self.left_out = self._missing | {rank for rank, at in self._heard.items() if latest - at > SILENT_SECONDS}
        self.metrics.set(metrics.CONNECTED, len(self._heard.keys() - self.left_out))

    def add(self, rank: int, record: Record, now: float) -> None:
        """Add a rank's record."""
        self._heard[rank] = now
        self.idle.pop(rank, None)
        if record.is_last:
            self.ended.add(rank)
            del self._heard[rank]
        elif record.idle is not None:
            self.idle[rank] = msgspec.structs.replace(record.idle, stacks=stacks.read(record.idle.stacks))
        if record.samples is not None:
            self.measured.diagnosis.add_samples(rank, record.samples.samples())
        facts = None if record.worker is None else replace(record.worker.facts(), is_observed=True)
        self.measured.report(rank, record.steps, {}, facts)
        for _ in () if self._launch.spec.ring else record.steps:  # Each step of an independent process is an update.
            self.measured.applied(self.measured.version + 1, {rank: 0}, None)

    def find_stall(self, now: float) -> None:
        """Update `stall`. A silent rank is a suspect only while no rank makes progress."""
        silent = {
            rank: IdleReport(now - at, now - at, (), None, frozen=True)
            for rank, at in self._heard.items()
            if now - at > self._stall_seconds
        }
        reports = self.idle | silent
        self.stall = None
        if reports and reports.keys() >= self._heard.keys():
            limit = max(self._stall_seconds, stalls.STEPS * statistics.median(self.measured.step_seconds() or [0.0]))
            self.stall = verdict.find(reports, len(reports), limit, False, self.ended)

    def notices(self) -> list[str]:
        """Return sentences about the ranks that the statistics lack."""
        notices = []
        size = self._launch.world_size
        if not self._launch.spec.ring:
            notices.append(f"{size} processes trained without a process group, and are shown as asynchronous workers")
        if self._missing:
            missing = stacks.names(sorted(self._missing))
            notices.append(MISSING.format(missing=missing, present=size - len(self._missing), size=size))
        if silent := self.left_out - self._missing:
            notices.append(f"the measurements of {stacks.names(sorted(silent))} have stopped")
        return notices

    def status(self, is_finished: bool) -> Status:
        """Return /status with the fields that an observed job has."""
        status = self.measured.status(is_running=False)
        states = dict.fromkeys(self.left_out, "lost") | dict.fromkeys(self._missing, "waiting")
        states |= dict.fromkeys(self.ended, "finished")
        for entry in status.workers:
            entry.state = states.get(entry.worker, "training")
            entry.done = entry.worker in self.ended
        status.updates_a_second = self._history.updates_a_second
        status.finished = is_finished
        status.missing = tuple(sorted(self._missing))
        if stall := self.stall:
            status.stall = StallStatus(f"{stall.headline()}: {stall.where()}", ranges(stall.hung))
        return status
