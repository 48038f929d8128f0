"""Combine push arrivals (on this process's clock) and worker reports into statistics that show who delays whom."""

import statistics
import threading
import time
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from paceline.diagnosis.analysis.diagnosis import Diagnosis
from paceline.diagnosis.analysis.job import Job
from paceline.diagnosis.analysis.job_evidence import JobEvidence
from paceline.diagnosis.analysis.loss_metrics import LossMetrics
from paceline.diagnosis.analysis.progress_tracker import EarlierLedger, ProgressTracker, WorkerReport
from paceline.diagnosis.analysis.step_log import StepLog
from paceline.diagnosis.analysis.step_matching import ActiveWorkers, AverageMatching, LockstepMatching, MatchedStep
from paceline.diagnosis.analysis.strategy_advice import StrategyAdvice
from paceline.diagnosis.analysis.time_accounting import TimeAccounting
from paceline.diagnosis.analysis.training_health import TrainingHealth
from paceline.diagnosis.analysis.worker_memory import WorkerMemory
from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics, mean, new_workers
from paceline.diagnosis.records.reported_step import ReportedPoints, ReportedStep
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core import modes
from paceline_core.diagnosis.attempt_progress import AttemptProgress
from paceline_core.diagnosis.attribution import Lags, Round, Tally, by_arrival, by_wait
from paceline_core.diagnosis.evidence import CollectiveCall, Evidence
from paceline_core.diagnosis.ledger import Ledger
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.diagnosis.reported import ReportedCurves
from paceline_core.reporting.finiteness import NONFINITE
from paceline_core.status import Status, WorkerStatus

ACCOUNT_SECONDS = 1.0  # The interval between updates of the findings and goodput.
ACCOUNT_WORKERS = 2000  # Accounting visits every worker, so with more than these its interval grows in proportion.
COPIED_AT_ONCE = 64  # Workers that /status copies while it holds the lock that updates need.
OPTIMIZERS_WORKERS = 2000  # With more workers, /status has only each one's first optimizer, as readers limit its size.


class CurveRecorder(Protocol):
    """A recorder of curves, for the live page."""

    def report(self, worker: int, rows: Sequence[ReportedStep], reported: ReportedCurves) -> None:
        """Record a worker's steps and values."""

    def updated(self, version: int, lags: Tally) -> None:
        """Record the update count and the workers' cumulative lags."""

    def worker_replaced(self) -> None:
        """Record that a worker has been replaced."""


class TrainingStatistics:
    """The measurements of one training. They are only reported, and never change how the training runs.

    The thread that orders an update records it, each report connection's thread records that worker's steps, and HTTP
    threads call `status`. One lock covers all of it; `version`, `updated` and `stepped` may be read without.
    """

    def __init__(
        self,
        job: Job,
        instruments: Instruments,
        roster: ActiveWorkers,
        history: CurveRecorder,
        log: StepLog,
        earlier: EarlierLedger = lambda: Ledger(0.0),
    ) -> None:
        self._progress = ProgressTracker(job, earlier)
        self._job = job
        self._in_ring = job.is_ring
        self._knobs = job.knobs
        self._metrics = instruments
        self._roster = roster
        self._history = history
        self._lock = threading.Lock()
        self._releasing = threading.Lock()  # Keeps a worker's next report behind those of it that were held back.
        self.workers = new_workers(job.world_size)
        self.lags = Lags()
        self._time = TimeAccounting(job, instruments, self.workers.values(), self.lags, time.monotonic())
        self._matching: LockstepMatching | AverageMatching = LockstepMatching(job.world_size, roster)
        if not self._knobs.waits_for_all:
            local = self._knobs.local
            self._matching = AverageMatching(job.world_size, roster, 1 if local is None else local.steps)
        self.diagnosis = Diagnosis(job.world_size, self._knobs, instruments)
        self._export_due = False  # The findings' metrics are updated outside the lock, by the next report.
        self._advice = StrategyAdvice(job.mode, self._knobs)
        self._health = TrainingHealth(job.world_size, instruments)
        self._evidence = JobEvidence()
        self._memory = WorkerMemory(instruments)
        self._losses = LossMetrics(instruments)
        self.updated = 0.0  # When the last update was made (time.monotonic).
        self.stepped = 0.0  # When a worker last reported a step.
        self._last_round = 0.0
        self._awaits_replacement = False  # The current round is waiting for a replacement.
        self._log = log
        for worker, step in self._log.reached.items():
            self.workers[worker].resumed(step)
        self.version = min(stats.step for stats in self.workers.values())  # The number of updates.
        self.skipped_updates = 0
        self._skipped_in_version = 0  # With servers, `version` passes a skipped update only with the next applied one.

    @property
    def applied_updates(self) -> int:
        """Return the number of updates, without those that this process knows to be skipped."""
        return max(0, self.version - self._skipped_in_version)

    def absent(self, workers: Set[int]) -> None:
        """Record which workers are disconnected, for the goodput.

        If updates wait for all workers, only those that the others continue without are counted, because the rest shows
        as waiting time.
        """
        with self._lock:
            counted = workers & self._roster.left_out if self._knobs.waits_for_all else workers
            self._time.absence.are_away(len(counted), time.monotonic())

    def resumed(self) -> None:
        """Record that the workers have been training since before this process started."""
        with self._lock:
            self._time.goodput.resumed()

    def worker_resumed(self, worker: int, step: int) -> None:
        """Record that a worker has resumed from a checkpoint at `step`."""
        with self._lock:
            self.workers[worker].resumed(step)

    def reached(self, version: int) -> None:
        """Record that the training has made at least `version` updates, including those before this process."""
        with self._lock:
            self.version = max(self.version, version)

    def worker_replaced(self) -> None:
        """Record a replacement, so that the time spent waiting for it does not count as any worker's lag."""
        with self._lock:
            self._awaits_replacement = True
        self._history.worker_replaced()

    def applied(self, version: int, delays: Mapping[int, int], arrivals: Mapping[int, float] | None) -> None:
        """Record an update. `arrivals` has the pushes' arrival times (time.monotonic) if all workers took part."""
        with self._lock:
            self.version = version
            self._skipped_in_version = self.skipped_updates
            for worker, delay in delays.items():
                self._count_applied(worker)
                self._delayed(worker, delay)
            if arrivals and len(arrivals) > 1:
                if isinstance(self._matching, LockstepMatching):
                    self._matching.arrived(version, arrivals)
                now = max(arrivals.values())
                before = self._last_round
                self._last_round = now
                if before and self._awaits_replacement:
                    self._waited_for_replacement(now - before)
                elif before:
                    self._round(by_arrival(arrivals, before, now))
            self._account(time.monotonic())

    def skipped(self) -> None:
        """Record an update that the servers skip, because its gradients are not finite."""
        with self._lock:
            self.skipped_updates += 1

    def rejected(self, worker: int, reason: str, delay: int) -> None:
        """Record a rejected push."""
        with self._lock:
            self.workers[worker].rejected[reason] += 1
            self._metrics.add(metrics.REJECTED, 1, str(worker), reason)
            self._delayed(worker, delay)
            self._account(time.monotonic())

    def report(
        self, worker: int, rows: Sequence[ReportedStep], reported: ReportedPoints, facts: WorkerFacts | None = None
    ) -> list[WorkerReport]:
        """Record a worker's steps since its last report. Raises OSError if the step log cannot be written.

        Return the reports that were counted, with the script's own steps. Those may be none, or include earlier ones.
        """
        with self._releasing:
            with self._lock:
                if facts is not None and facts.evidence is not None:
                    self._evidence.add(worker, facts.evidence)
                    facts = replace(facts, evidence=None)
                released = self._progress.add(WorkerReport(worker, rows, facts, reported), time.monotonic())
                self._health.set_progress(self._progress.first_step, self._progress.warnings())
            for each in released[:-1]:
                self._count(each)
        self._count(released[-1] if released else WorkerReport(worker, (), None))
        return released

    def release(self) -> list[WorkerReport]:
        """Count and return the reports that wait for the script's own step, once no more will come."""
        with self._releasing:
            with self._lock:
                released = self._progress.end()
                self._health.set_progress(self._progress.first_step, self._progress.warnings())
            with suppress(OSError):  # The step log is only informational.
                for each in released:
                    self._count(each)
        return released

    @property
    def first_step(self) -> int:
        """Return the step at which a script that is only measured has resumed, or 0."""
        return self._progress.first_step

    @property
    def has_own_steps(self) -> bool:
        """Return True if the step at which a script that is only measured has started is known."""
        return self._progress.has_own_steps

    def last_step(self, worker: int) -> int:
        """Return a worker's last reported step, even if it is not counted yet."""
        with self._lock:
            return self._progress.last_step(worker)

    def ended_after(self, steps: int | None) -> None:
        """Record the number of steps after which the ranks have ended, counted from their start, if it is known."""
        with self._lock:
            self._progress.ended_after(steps)

    def progress(self) -> AttemptProgress | None:
        """Return the progress of this start, or None before its first step."""
        with self._lock:
            return self._progress.progress(time.monotonic())

    def _count(self, report: WorkerReport) -> None:
        worker, rows, facts, reported = report
        with self._lock:
            self._log.write(worker, rows)
            self.workers[worker].report(rows, reported, self._knobs.repeats)
            self._metrics.set(metrics.LAST_SEEN, time.time(), str(worker))
            if facts is not None:
                self._memory.add(worker, facts)
            self._health.add(worker, rows, facts)
            self._evidence.add_steps(worker, rows)
            self._losses.add(rows, time.monotonic())
            curves = self._losses.add_reported(worker, reported)
            for row in rows:
                self._metrics.observe(metrics.TRAINING_LATENCY, row.latency)
            matched = self._matching.add(worker, rows)
            if rows:
                self._steps_arrived(worker, matched)
            is_export_due = self._export_due
            self._export_due = False
        self.diagnosis.add(worker, facts, matched)
        if is_export_due:
            self.diagnosis.export(time.time())
        self._history.report(worker, rows, curves)

    def evidence(self, noted: Mapping[int, CollectiveCall] | None = None) -> Evidence:
        """Return the general evidence. `noted` has the last collectives that the ranks' observers have read."""
        with self._lock:
            return self._evidence.read(self._progress.first_step, noted or {})

    def memory_warnings(self) -> list[str]:
        """Return the warnings about growing memory so far, one for each onset. Their texts do not change."""
        with self._lock:
            return list(self._memory.warnings)

    def why_unmeasured(self) -> str | None:
        """Return the reason why no steps of the job have been measured, if that is known."""
        with self._lock:
            return self._health.unmeasured

    def gathered(self) -> None:
        """Record a completed collective call."""
        with self._lock:
            self._health.same_loss.averaged()

    def end(self) -> None:
        """Close the time accounting and the checks of health, when the training is over."""
        self.release()
        with self._lock:
            self._health.end()
            self._time.end(self.updated, time.monotonic())

    def status(self, is_running: bool = True) -> Status:
        """Return /status with the measured fields filled in.

        Workers are copied a few at a time, to hold the lock briefly.
        """
        ranks = range(len(self.workers))
        job = self._job
        status = Status(workers=(), training=job.name, topology=str(modes.mode(job.mode).topology), strategy=job.mode)
        with self._lock:
            status.version = self.version
            status.applied_updates = self.applied_updates
            status.skipped_updates = self.skipped_updates
            status.health = self._health.warnings
            recent_lags = self.lags.recent.copy()
            all_lags = self.lags.whole.copy()
            status.progress = progress = self._progress.progress(now := time.monotonic())
            # The progress includes an outage once one worker has reported its step, but the account waits for all.
            is_out = self._awaits_replacement and self._knobs.waits_for_all and self.updated
            outage = max(0.0, now - progress.idle_seconds - self.updated) if progress and is_out else 0.0
            status.goodput = self._time.goodput.status(outage)
            lag = sum(self.lags.recent.lag.values())
            copies = [self._copy(worker, lag) for worker in ranks[:COPIED_AT_ONCE]]
        for first in ranks[COPIED_AT_ONCE::COPIED_AT_ONCE]:
            time.sleep(0)  # Locks are not fair, so let a waiting update run.
            with self._lock:
                copies += [self._copy(worker, lag) for worker in ranks[first : first + COPIED_AT_ONCE]]
        workers = {entry.worker: stats for entry, stats in copies}
        self.diagnosis.fill(status, recent_lags, all_lags, time.time())
        verdicts = self.diagnosis.of_workers(workers, status.findings)
        for entry, stats in copies:
            stats.fill(entry)
            entry.total_steps = self._progress.total_steps
            if len(copies) > OPTIMIZERS_WORKERS:
                entry.other_optimizers = ()
            entry.verdicts, entry.cause = verdicts.get(entry.worker, ((), None))
        status.workers = tuple(entry for entry, _ in copies)
        status.recent_loss = mean(each for stats in workers.values() if (each := stats.recent_loss) is not None)
        status.advice = self._advice.current(workers, status.verdict is not None and is_running)
        return status

    def typical_step_seconds(self) -> float:
        """Return the median of the workers' typical step times, or 0 before the first step."""
        known = [seconds for stats in self.workers.values() if (seconds := self._step_seconds(stats))]
        return statistics.median(known or [0.0])

    def close(self) -> None:
        """Flush and close the step log."""
        self._log.close()

    def _step_seconds(self, stats: WorkerStatistics) -> float | None:
        with self._lock:
            return stats.steps.wall()

    def _steps_arrived(self, worker: int, matched: Sequence[MatchedStep]) -> None:
        for step in matched:
            for rank in step.interrupted:
                self.workers[rank].steps.leave_out(step.number)
        latest = self.workers[worker].steps.latency_mean_and_max()
        for stat, value in zip(("mean", "max"), latest, strict=True):
            self._metrics.set(metrics.WORKER_LATENCY, value, str(worker), stat)
        for step in matched if self._in_ring else ():
            self._ring(step)
        self.stepped = time.monotonic()
        if self._knobs.local is not None:  # With local steps, updates are rare.
            self._account(self.stepped)

    def _count_applied(self, worker: int) -> None:
        self.workers[worker].applied += 1
        self._metrics.add(metrics.APPLIED, 1, str(worker))

    def _delayed(self, worker: int, delay: int) -> None:
        smoothed = self.workers[worker].delayed(delay, contended=self._roster.all_train())
        self._metrics.observe(metrics.DELAY, delay)
        self._metrics.set(metrics.WORKER_DELAY, smoothed, str(worker))

    def _waited_for_replacement(self, seconds: float) -> None:
        self._awaits_replacement = False
        self._time.waited_for_replacement(seconds)

    def _round(self, round_: Round) -> None:
        self.lags.add(round_)
        for worker, lag in round_.lags.items():
            self._metrics.add(metrics.LAG, lag, str(worker))
        self._metrics.add(metrics.LAST_ARRIVALS, 1, str(round_.last))
        self._metrics.observe(metrics.ROUND, round_.seconds)
        self._metrics.observe(metrics.SPREAD, round_.spread)

    def _ring(self, step: MatchedStep) -> None:
        """Count a step that all of a ring's workers have reported as an update."""
        now = time.monotonic()
        self.version = max(self.version, step.number)
        self._metrics.set(metrics.VERSION, self.version)
        walls = [work.wall for work in step.work.values()]
        if self._awaits_replacement and not step.is_typical:  # Reports of the steps before the loss may come first.
            self._waited_for_replacement(max(walls))  # The replacement's own step does not include its start.
        elif len(step.waits) > 1:
            self._round(by_wait(step.waits, statistics.median(walls), now))
        self.skipped_updates += step.is_skipped
        self._skipped_in_version = self.skipped_updates
        for rank in step.waits:
            if step.is_skipped:
                self.workers[rank].rejected[NONFINITE] += 1
            else:
                self._count_applied(rank)
        self._account(now)

    def _account(self, now: float) -> None:
        """Update the goodput, the history and the periodic metrics, at most once a second."""
        self.updated = now
        if now - self._time.accounted < ACCOUNT_SECONDS * max(1.0, len(self.workers) / ACCOUNT_WORKERS):
            return
        self._time.account(now)
        if total := self._roster.total_steps():
            self._metrics.set(metrics.PROGRESS, min(1.0, sum(stats.step for stats in self.workers.values()) / total))
        self._history.updated(self.version, self.lags.whole)
        self._memory.export(self._roster.is_training)
        self._losses.export_means(self.workers.values())
        self._export_due = True

    def _copy(self, worker: int, lag: float) -> tuple[WorkerStatus, WorkerStatistics]:
        """Return a worker's partly filled /status entry, and a copy of its statistics.

        Call this under the lock. `lag` is the total lag of all workers.
        """
        lags = self.lags.recent
        entry = WorkerStatus(
            worker=worker,
            lag_seconds=lags.lag[worker] / lags.rounds if lags.rounds else None,
            lag_share=min(1.0, lags.lag[worker] / lag) if lag > 0 else None,  # `lag` may be a round older.
            last_arrivals=lags.last[worker],
            memory=self._memory.latest.get(worker),
        )
        return entry, self.workers[worker].copy()
