"""Combine push arrivals (on this process's clock) and worker reports into one status that shows who delays whom."""

import logging
import statistics
import threading
import time
from collections.abc import Callable, Container, Mapping, Sequence, Set
from typing import Any

from paceline.checkpoint.record import CheckpointRecord
from paceline.control.finiteness_record import FinitenessRecord
from paceline.control.shares import Share, check_shares
from paceline.reports.step_history import StepHistory
from paceline.telemetry import metrics
from paceline.telemetry.metrics import Instruments
from paceline.telemetry.server.same_batches import SameBatches
from paceline.telemetry.server.same_loss import MAX_OPEN, STEPS, SameLoss
from paceline.telemetry.server.step_log import StepLog
from paceline.telemetry.server.strategy_advice import StrategyAdvice
from paceline.telemetry.server.verdicts import Verdicts, of_workers, with_cause
from paceline.telemetry.server.worker_statistics import WorkerStatistics, mean, new_workers
from paceline.terminal import script_warnings
from paceline_core.attribution import Lags, Round, by_arrival, by_wait
from paceline_core.errors import WorkerQuarantined
from paceline_core.goodput import Absence, Goodput, Loss
from paceline_core.launch import Launch
from paceline_core.number_ranges import ranges
from paceline_core.spec import OnNonFinite

REPORTED = 20  # The most reported values in a summary.
DONE_LENGTH = 500  # The most characters in a summary's list of finished workers.
# A replacement may replay this many steps, or as many as took this long.
MAX_REPLAY_STEPS = 2
MAX_REPLAY_SECONDS = 60.0
ACCOUNT_SECONDS = 1.0  # The interval between updates of the verdict and goodput.
ACCOUNT_WORKERS = 2000  # Accounting visits every worker, so with more than these its interval grows in proportion.
COPIED_AT_ONCE = 64  # Workers that /status copies while it holds the lock that updates need.
log = logging.getLogger("paceline")


class TrainingStatus:
    """The collected status of one training, as served at /status. Thread-safe.

    `begun` holds the workers that may have done some work, and may grow later.
    """

    def __init__(self, launch: Launch, instruments: Instruments, begun: Container[int]) -> None:
        spec = launch.spec
        self.training = launch.training
        self.topology = str(spec.topology)
        self.strategy = spec.mode
        self._in_ring = spec.ring
        self._knobs = spec.knobs
        self.workers = new_workers(spec.world_size)
        self.finished = False
        self.lags = Lags()
        self._metrics = instruments
        self._started = time.monotonic()
        early = 0.0 if launch.started is None else max(0.0, time.time() - launch.started)
        self._goodput = Goodput(self._started - early)
        self._absence = Absence(spec.world_size, self._started)
        # Export each counter from the start, so that its first increase is visible.
        for reason in Loss if launch.ordinal == 0 else ():
            instruments.add(metrics.LOST, 0.0, str(reason))
        self._verdicts = Verdicts(self.lags)
        self._advice = StrategyAdvice(spec.mode, self._knobs)
        self._training = 0  # The number of workers that are training now.
        self._updated = 0.0  # The time of the last update.
        self._accounted = 0.0  # The time of the last accounting.
        # At the last accounting: seconds lost waiting, gradients applied and gradients rejected.
        self._since = (0.0, 0, 0)
        self._last_round = 0.0
        self._awaits_replacement = False  # The current round is waiting for a replacement.
        self._restarting = 0.0  # Seconds spent in such rounds since the last accounting.
        self._waits: dict[int, dict[int, tuple[float, float]]] = {}  # In a ring: step -> worker -> (wait, wall).
        self._same_loss = SameLoss(spec.world_size)
        self._same_batches = SameBatches(spec.world_size)
        self._shares_done: dict[int, Share] = {}
        self._finiteness = FinitenessRecord(fails=spec.gradients.on_non_finite is OnNonFinite.FAIL)
        self._replaces = launch.replaced and launch.replay is None
        self._begun = begun
        self._saves = spec.checkpoint is not None
        self.checkpoints = CheckpointRecord(instruments)
        self._lock = threading.Lock()
        self.has_gathered = False  # Workers have made a collective call.
        self.can_replay_calls = True  # A replacement could replay those calls.
        self.servers_end = False  # A server is terminating, so the whole training will restart.
        self.native: bool | None = None  # The script uses torch.distributed itself; None until a ring's workers meet.
        self._kept_at: dict[int, float] = {}  # When each worker's snapshot was stored.
        self.stepped = 0.0  # When a worker last reported a step.
        self._pushed = set[int]()  # Workers that have sent gradients.
        self._away: Set[int] = set()
        self._gpu_unused: int | None = None  # A worker that trains on the CPU, although it was given a GPU.
        self._without = set[int]()  # Lost workers that the others continue without.
        self.history = StepHistory(spec.world_size)
        folder = (launch.output or launch.report) if launch.ordinal == 0 else None
        self._log = StepLog(folder, launch.in_place, spec.world_size, is_bounded=not launch.output)
        for worker, step in self._log.reached.items():
            self.workers[worker].step = step
        self.version = min(stats.step for stats in self.workers.values())

    def state(self, worker: int, state: str, total_steps: int | None = None) -> None:
        """Record that a worker has joined, finished or been lost."""
        with self._lock:
            stats = self.workers[worker]
            self._training += (state == "training") - (stats.state == "training")
            stats.state = state
            stats.total_steps = total_steps or stats.total_steps

    def set_absent(self, workers: Set[int]) -> None:
        """Record the disconnected workers. One that all others wait for costs their time, and is not counted absent."""
        with self._lock:
            self._away = workers
            counted = workers & self._without if self._knobs.waits_for_all else workers
            self._absence.are_away(len(counted), time.monotonic())

    def resumed(self) -> None:
        """Record that the workers have been training since before this process started."""
        with self._lock:
            self._goodput.begun = True

    def finishes(self, worker: int, done: bool) -> None:
        """Record that a worker's script has ended. `done` means that everything it started has ended too."""
        self.state(worker, "finished")
        with self._lock:
            self.workers[worker].done = done

    def record_share(self, worker: int, steps: int, was_replaced: bool) -> None:
        """Record a finished worker's steps. After the last worker, raises UsageError if one did not do its share."""
        with self._lock:
            self._shares_done[worker] = Share(steps, self.workers[worker].total_steps, was_replaced)
            is_last = all(w in self._shares_done or stats.state == "lost" for w, stats in self.workers.items())
            if is_last and not self.servers_end:
                check_shares(self._shares_done, self._knobs)

    def finished_without(self, worker: int) -> None:
        """Record that the others finished the training without a lost worker, so it needs no replacement."""
        with self._lock:
            self.workers[worker].is_dispensable = True

    def lost(self, worker: int, incarnation: int) -> None:
        """Record a lost worker that the training continues without, or whose replacement it waits for."""
        self.state(worker, "lost")
        with self._lock:
            self.workers[worker].lost = incarnation, time.monotonic()

    def replaced(self) -> None:
        """Record a replacement, so that the time spent waiting for it does not count as any worker's lag."""
        with self._lock:
            self._awaits_replacement = True

    def record_dropped(self, worker: int) -> None:
        """Record that the others continue without a lost worker, so its replacement's replay stops growing."""
        with self._lock:
            self._without.add(worker)

    def restore_dropped(self, worker: int, incarnation: int) -> None:
        """Record that the others dropped this incarnation of a worker before this process started."""
        self.kept(worker, self.version)
        if self.workers[worker].state == "waiting":
            self.lost(worker, incarnation)
        self.record_dropped(worker)

    def record_resumed(self, worker: int, step: int) -> None:
        """Record that a worker has resumed from a checkpoint at `step`."""
        with self._lock:
            stats = self.workers[worker]
            stats.step = max(stats.step, step)

    def kept(self, worker: int, step: int | None) -> None:
        """Record that a worker's snapshot after `step` updates is stored. None means that it was discarded."""
        with self._lock:
            self.workers[worker].kept_step = step
            self._kept_at[worker] = time.monotonic()
            self._without.discard(worker)

    def replaceable(self, worker: int) -> bool:
        """Return True if a replacement can resume where this worker was, without a long replay.

        It cannot if collective results are missing from the cache, because the others would have to repeat those calls.
        """
        with self._lock:
            return self._replaceable(worker)

    def has_done_nothing(self, worker: int) -> bool:
        """Return True if this worker is still waiting for others to join, or preparing its first step."""
        with self._lock:
            return self._has_done_nothing(worker)

    def _has_done_nothing(self, worker: int) -> bool:
        """Return True if a replacement can start from scratch.

        That is never so in a ring, where not all work is reported here, or if the others continue at once, because they
        need the worker's snapshot.
        """
        may_begin = self._replaces and not (self._knobs.held_by_workers or self._knobs.continues_immediately)
        return may_begin and self.workers[worker].kept_step is None and worker not in self._pushed

    def _replaceable(self, worker: int) -> bool:
        if not self.can_replay_calls or self.servers_end:
            return False
        # A replacement simply starts from the beginning.
        if worker not in self._begun or self._has_done_nothing(worker):
            return True
        step = self.workers[worker].kept_step
        if step is None or self.workers[worker].state == "finished":
            return False
        if worker in self._without:
            return True
        return self.version - step <= MAX_REPLAY_STEPS or self._updated - self._kept_at[worker] <= MAX_REPLAY_SECONDS

    def _can_replace(self, worker: int) -> bool:
        """Return True if this worker can be replaced alone, while the others continue or wait."""
        if not self._replaces or self.servers_end:
            return False
        return self._replaceable(worker) if self._knobs.waits_for_all else True

    def pushed(self, worker: int) -> None:
        """Record that a worker has sent a step's gradients."""
        with self._lock:
            self._pushed.add(worker)

    def applied(self, version: int, delays: Mapping[int, int], arrivals: Mapping[int, float] | None) -> None:
        """Record an update. `arrivals` has the pushes' arrival times (time.monotonic) if all workers took part."""
        with self._lock:
            self.version = version
            for worker, delay in delays.items():
                self.workers[worker].applied += 1
                self._metrics.add(metrics.APPLIED, 1, str(worker))
                self._delayed(worker, delay)
            if arrivals and len(arrivals) > 1:
                now = max(arrivals.values())
                before = self._last_round
                self._last_round = now
                if before:
                    self._round(by_arrival(arrivals, before, now))
            self._account(time.monotonic())

    def rejected(self, worker: int, reason: str, delay: int) -> None:
        """Record a rejected push."""
        with self._lock:
            self.workers[worker].rejected[reason] += 1
            self._metrics.add(metrics.REJECTED, 1, str(worker), reason)
            self._delayed(worker, delay)
            self._account(time.monotonic())

    def report(self, worker: int, rows: Sequence[dict[str, Any]], reported: Mapping[str, float]) -> None:
        """Record a worker's steps since its last report.

        Raises OSError, or for bad rows KeyError, TypeError or ValueError.
        """
        with self._lock:
            self._log.write(worker, rows)
            self.workers[worker].report(rows, reported, self._knobs.repeats)
            self._metrics.set(metrics.LAST_SEEN, time.time(), str(worker))
            for row in rows:
                self._metrics.observe(metrics.TRAINING_LATENCY, row["latency"])
                self._compare_loss(worker, row)
                self._same_batches.add(worker, row["step"], row.get("inputs"))
                self._finiteness.record_loss(worker, row)
            if rows:
                latest = self.workers[worker].steps.latency_mean_and_max()
                for stat, value in zip(("mean", "max"), latest, strict=True):
                    self._metrics.set(metrics.WORKER_LATENCY, value, str(worker), stat)
            if self._in_ring:
                for row in rows:
                    self._ring(worker, row)
            if rows:
                self.stepped = time.monotonic()
            if rows and self._knobs.local is not None:  # With local steps, updates are rare.
                self._account(self.stepped)
        self.history.report(worker, rows, reported)

    def gradient_not_finite(self, worker: int, group: int, step: int, name: str) -> None:
        """Record a worker's non-finite gradient for a parameter, which caused a skipped update."""
        with self._lock:
            self._finiteness.gradients.record({worker: (step, name)}, group)

    def gradients(self, group: int, reports: Mapping[int, tuple[int, str | None]]) -> dict[int, WorkerQuarantined]:
        """Record the gradients of one decision (see GradientRecord.record), and return the workers to quarantine."""
        with self._lock:
            self._finiteness.gradients.record(reports, group)
            return self._finiteness.quarantine([w for w in reports if self._can_replace(w)], time.time())

    def weights_not_finite(self, name: str) -> None:
        """Record that a tensor of the final weights is not finite."""
        with self._lock:
            self._finiteness.record_weights(name)

    def gpu_unused(self, worker: int) -> None:
        """Record that a worker trains on the CPU, although it was given a GPU."""
        with self._lock:
            self._gpu_unused = worker

    def check_finite(self) -> None:
        """Raise NotFinite if a non-finite loss, gradient or weight must fail the training under the spec."""
        with self._lock:
            self._finiteness.check(w for w, stats in self.workers.items() if stats.state == "training")

    def gathered(self, is_kept: bool) -> None:
        """Record a completed collective call. `is_kept` means that a replacement can replay all calls so far."""
        with self._lock:
            self.has_gathered = True
            self.can_replay_calls = is_kept
            self._same_loss.averaged()

    def end(self) -> None:
        """Mark the training as over, and close the time accounting."""
        with self._lock:
            if not self.finished:
                self.finished = True
                if self._updated > self._accounted:
                    self._divide(self._updated)
                self._update_goodput(lambda: self._goodput.ended(time.monotonic()))

    def to_json(self) -> dict[str, Any]:
        """Return the body of /status. Updates wait only while a few workers are copied, not while it is computed."""
        ranks = range(len(self.workers))
        with self._lock:
            status = self._overview()
            lag = sum(self.lags.recent.lag.values())
            copies = [self._copy(worker, lag) for worker in ranks[:COPIED_AT_ONCE]]
        for first in ranks[COPIED_AT_ONCE::COPIED_AT_ONCE]:
            time.sleep(0)  # Locks are not fair, so let a waiting update run.
            with self._lock:
                copies += [self._copy(worker, lag) for worker in ranks[first : first + COPIED_AT_ONCE]]
        workers = {entry["worker"]: stats for entry, stats in copies}
        recent = with_cause(status["verdict"], workers)
        verdicts = of_workers(workers, recent, self._knobs.waits_for_all)
        return status | {
            "missing": [worker for worker, stats in workers.items() if stats.state == "waiting"],
            "workers": [
                entry | _described(stats, *verdicts.get(entry["worker"], ([], None))) for entry, stats in copies
            ],
            "verdict": recent,
            "overall_verdict": with_cause(status["overall_verdict"], workers),
            "advice": self._advice.current(workers, recent is not None and not status["finished"]),
        }

    def _overview(self) -> dict[str, Any]:
        """Return the training-wide fields of /status. The verdicts still lack their causes."""
        return {
            "training": self.training,
            "topology": self.topology,
            "strategy": self.strategy,
            "level": str(self._metrics.level),
            "version": self.version,
            "updates_a_second": self.history.updates_a_second,
            "finished": self.finished,
            "servers_end": self.servers_end,
            "native": self.native,
            "gpu_unused": self._gpu_unused,
            "uptime_seconds": time.monotonic() - self._started,
            "verdict": self._verdicts.current(time.time()),
            "overall_verdict": self._verdicts.overall(),
            "goodput": self._goodput.to_json(),
            "checkpoint": self.checkpoints.to_json(self.version) if self._saves else None,
            **self._finiteness.to_json(),
        }

    def summary(self) -> dict[str, Any]:
        """Return a final summary of a few hundred bytes. Kubernetes keeps 4096 bytes of a termination message."""
        status = self.to_json()
        losses = [w["loss"] for w in status["workers"] if w["loss"] is not None]
        done = ranges(w["worker"] for w in status["workers"] if w["done"])
        return {
            "step": max(w["step"] for w in status["workers"]),
            "version": status["version"],
            "loss": statistics.fmean(losses) if losses else None,
            "reported": dict([item for w in status["workers"] for item in w["reported"].items()][:REPORTED]),
            "verdict": status["overall_verdict"],
            "goodput": status["goodput"],
            "checkpoint": status["checkpoint"],
            "loss_not_finite": status["loss_not_finite"],
            "weights_not_finite": status["weights_not_finite"],
            "gpu_unused": status["gpu_unused"],
            "done": done if len(done) <= DONE_LENGTH else "",
        }

    def step_seconds(self) -> list[float]:
        """Return the typical step time of each worker that has made a step."""
        return [seconds for stats in self.workers.values() if (seconds := self._step_seconds(stats))]

    def _step_seconds(self, stats: WorkerStatistics) -> float | None:
        with self._lock:
            return stats.steps.wall()

    def at_failure(self) -> dict[str, Any]:
        """Return the checkpoint status that a failed server adds to its error, if it has made any update."""
        with self._lock:
            return {"checkpoint": self.checkpoints.to_json(self.version)} if self._saves and self.version else {}

    def close(self) -> None:
        """Flush and close the step log."""
        self._log.close()

    def _compare_loss(self, worker: int, row: Mapping[str, Any]) -> None:
        if self._same_loss.add(worker, int(row["step"]), row.get("loss")):
            script_warnings.warn(
                "all workers have reported the same loss for %d steps: do they all read the same data? "
                "see paceline.shard",
                STEPS,
            )

    def _delayed(self, worker: int, delay: int) -> None:
        smoothed = self.workers[worker].delayed(delay, contended=self._training == len(self.workers))
        self._metrics.observe(metrics.DELAY, delay)
        self._metrics.set(metrics.WORKER_DELAY, smoothed, str(worker))

    def _round(self, round_: Round) -> None:
        if self._awaits_replacement:
            self._awaits_replacement = False
            self._restarting = self._restarting + round_.seconds
            return
        self.lags.add(round_)
        for worker, lag in round_.lags.items():
            self._metrics.add(metrics.LAG, lag, str(worker))
        self._metrics.add(metrics.LAST_ARRIVALS, 1, str(round_.last))
        self._metrics.observe(metrics.ROUND, round_.seconds)
        self._metrics.observe(metrics.SPREAD, round_.spread)

    def _ring(self, worker: int, row: Mapping[str, Any]) -> None:
        """Collect the workers' wait times for a step, which arrive separately, and combine them into a round."""
        waits = self._waits.setdefault(row["step"], {})
        waits[worker] = (row["phases"].get("wait", 0.0), row["wall"])
        if len(self._waits) > MAX_OPEN:
            del self._waits[next(iter(self._waits))]
        if len(waits) + len(self._without.difference(waits)) < len(self.workers):
            return
        self._waits.pop(row["step"], None)
        now = time.monotonic()
        self.version = max(self.version, row["step"])
        self._metrics.set(metrics.VERSION, self.version)
        if len(waits) > 1:
            seconds = statistics.median(wall for _, wall in waits.values())
            self._round(by_wait({w: wait for w, (wait, _) in waits.items()}, seconds, now))
        for rank in waits:
            self.workers[rank].applied += 1
            self._metrics.add(metrics.APPLIED, 1, str(rank))
        self._account(now)

    def _account(self, now: float) -> None:
        """Attribute the elapsed time and identify stragglers, at most once a second."""
        self._updated = now
        if now - self._accounted < ACCOUNT_SECONDS * max(1.0, len(self.workers) / ACCOUNT_WORKERS):
            return
        self._divide(now)
        totals = [stats.total_steps or 0 for stats in self.workers.values()]
        if all(totals):
            self._metrics.set(
                metrics.PROGRESS, min(1.0, sum(stats.step for stats in self.workers.values()) / sum(totals))
            )
        self.history.updated(self.version, self.lags.whole)
        self._metrics.clear(metrics.STRAGGLER)
        verdict = with_cause(self._verdicts.current(time.time()), self.workers)
        if verdict:
            self._metrics.set(metrics.STRAGGLER, verdict["cost"], str(verdict["worker"]), verdict["cause"])

    def _divide(self, now: float) -> None:
        """Attribute the time since the last accounting to productive work and losses."""
        shares = self._shares(now - self._accounted, self._absence.share(now))
        self._update_goodput(lambda: self._goodput.trained(now, shares))
        self._accounted = now

    def _shares(self, seconds: float, absent: float) -> dict[Loss, float]:
        """Return the fraction of the last `seconds` lost to each cause. `absent` is the fraction of absent workers."""
        workers = self.workers.values()
        now = (self.lags.whole.waited, sum(w.applied for w in workers), sum(w.rejected.total() for w in workers))
        waited, applied, rejected = (b - a for a, b in zip(self._since, now, strict=True))
        self._since = now
        training = [w.steps.data_share() for w in workers if len(w.steps)]
        data = statistics.median(training) if training else 0.0
        if self._knobs.waits_for_all:
            restarting = min(1.0, self._restarting / seconds)
            self._restarting = 0.0
            straggler = min(1.0 - restarting, waited / seconds)
            rest = 1 - restarting - straggler
            waited_for = {Loss.RESTART: restarting, Loss.STRAGGLER: straggler}
            return waited_for | {Loss.ABSENT: rest * absent, Loss.DATA: rest * (1 - absent) * data}
        redone = rejected / (applied + rejected) if rejected else 0.0
        held_up = self._held_up() if self._knobs.waits_for_some else 0.0
        here = (1 - absent) * (1 - held_up)
        lost = {Loss.ABSENT: absent, Loss.STRAGGLER: (1 - absent) * held_up}
        return lost | {Loss.DATA: here * data, Loss.REWORK: here * (1 - data) * redone}

    def _held_up(self) -> float:
        """Return the median fraction of a step that workers spend waiting, beyond the shortest wait of any worker."""
        steps = [phases for stats in self.workers.values() if (phases := stats.steps.phases())]
        least = min((phases["wait"] for phases in steps), default=0.0)
        return (
            statistics.median((step["wait"] - least) / (sum(step.values()) or 1.0) for step in steps) if steps else 0.0
        )

    def _update_goodput(self, change: Callable[[], None]) -> None:
        """Call `change`, and add the resulting growth in productive and lost time to the metrics."""
        productive = self._goodput.productive
        lost = dict(self._goodput.lost)
        change()
        self._metrics.add(metrics.PRODUCTIVE, self._goodput.productive - productive)
        for reason, seconds in self._goodput.lost.items():
            self._metrics.add(metrics.LOST, seconds - lost.get(reason, 0.0), str(reason))

    def _copy(self, worker: int, lag: float) -> tuple[dict[str, Any], WorkerStatistics]:
        """Return the fields of a worker's entry that need the lock, and its statistics. `lag` is all workers' total."""
        stats = self.workers[worker]
        lags = self.lags.recent
        bad_loss = self._finiteness.losses.get(worker)
        entry = {
            "worker": worker,
            "away": worker in self._away and stats.state == "training",
            "kept_step": (stats.kept_step or 0) if self._replaceable(worker) else None,
            "lag_seconds": lags.lag[worker] / lags.rounds if lags.rounds else None,
            "lag_share": min(1.0, lags.lag[worker] / lag) if lag > 0 else None,  # `lag` may be a round older.
            "last_arrivals": lags.last[worker],
            "loss_not_finite": {"step": bad_loss.step, "value": bad_loss.value} if bad_loss else None,
        }
        return entry, stats.copy()


def _described(stats: WorkerStatistics, verdicts: list[str], cause: str | None) -> dict[str, Any]:
    """Return the fields of a worker's entry in /status that follow from its own statistics."""
    return {
        "state": stats.state,
        "done": (stats.done and stats.state == "finished") or stats.is_dispensable,
        "lost": _lost(stats),
        "step": stats.step,
        "total_steps": stats.total_steps,
        "loss": stats.loss,
        "step_seconds": stats.steps.wall(),
        "latency_seconds": stats.steps.latency(),
        "staleness": mean(stats.staleness),
        "applied": stats.applied,
        "rejected": stats.rejected.total(),
        "rejected_by_reason": dict(stats.rejected),
        "phases": stats.steps.phases(),
        "reported": stats.reported,
        "verdicts": verdicts,
        "cause": cause,
    }


def _lost(stats: WorkerStatistics) -> dict[str, Any] | None:
    """Return a lost worker's incarnation and how long it has been lost, or None if it is not lost."""
    if stats.state != "lost" or stats.lost is None:
        return None
    incarnation, since = stats.lost
    return {"incarnation": incarnation, "seconds": round(time.monotonic() - since, 3)}
