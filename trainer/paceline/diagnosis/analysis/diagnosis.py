"""The current diagnosis of a training: its findings, and the verdicts on single workers that follow from them."""

import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from paceline.diagnosis.analysis.step_matching import MatchedStep
from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics, mean
from paceline.diagnosis.telemetry import metrics
from paceline.diagnosis.telemetry.metrics import Instruments
from paceline_core.diagnosis import samples
from paceline_core.diagnosis.analysis import Analysis
from paceline_core.diagnosis.attribution import Tally, outstanding
from paceline_core.diagnosis.findings import Finding, FindingCause
from paceline_core.diagnosis.measurements import WorkerFacts, reporting
from paceline_core.diagnosis.samples import Samples, Stack
from paceline_core.knobs import Knobs
from paceline_core.status import Status, Verdict

STALE_UPDATES = 1.0  # The smallest difference that counts.
AS_SLOW = 0.9  # The straggler keeps that role while it costs this share of what the worst worker does.
ENTRIES_AT_ONCE = 16  # Steps of single workers that are analyzed before other threads get a turn.
SHOWN_LINES = 30
MAKES_WAIT = "makes the others wait"
SLOW = "slow"
STALE = "stale"
Workers = Mapping[int, WorkerStatistics]


class Diagnosis:
    """The analysis of one training, including its straggler.

    The straggler is the worst worker of the most costly finding that names a worker.

    Report connections' threads add steps, and HTTP threads read. It has its own lock, so that no update waits for it.
    """

    def __init__(self, world_size: int, knobs: Knobs, instruments: Instruments) -> None:
        self._waits_for_all = knobs.waits_for_all
        self._metrics = instruments
        self._lock = threading.Lock()
        self.facts = [WorkerFacts(is_missing=True)] * world_size
        self._analysis = Analysis(self.facts, knobs.follows_slowest(world_size))
        self._straggler: int | None = None
        self._since = 0.0  # When it was named, in Unix time.

    def add(self, worker: int, facts: WorkerFacts | None, steps: Iterable[MatchedStep]) -> None:
        """Record a worker's facts, and the steps that its report has completed."""
        with self._lock:
            if facts is not None:
                self.facts[worker] = facts
            for count, step in enumerate(steps):
                if step.is_typical:
                    self._analysis.add(step.number, step.work)
                for rank in step.interrupted:
                    self._analysis.samples[rank].leave_out(step.work[rank])
                if count * len(self.facts) % ENTRIES_AT_ONCE < len(self.facts):
                    time.sleep(0)  # A report may hold hundreds of steps, and updates need the GIL.

    def add_samples(self, worker: int, sampled: Samples) -> None:
        """Record a worker's sampled stacks."""
        with self._lock:
            self._analysis.samples[worker].add(sampled)

    def code_profile(self) -> list[dict[str, Any]]:
        """Return the sampled lines and stacks of the whole run, as one view of all workers.

        If there is a slow worker, return one view of that worker and one of the others.
        """
        with self._lock:
            slow = next((each for each in self._analysis.overall_findings() if each.worst is not None), None)
            sampled = [each.whole for each in self._analysis.samples]
        others = sorted({*reporting(self.facts)} - {*(slow.workers if slow else ())})
        views = [_view(None, [sampled[rank] for rank in samples.spread_over(others)])]
        if slow is not None and slow.worst is not None:
            views.insert(0, _view(slow.worst, [sampled[slow.worst]]))
        return [view for view in views if view["lines"]]

    def export(self, now: float) -> None:
        """Update the metrics with the findings for the recent steps. `now` is Unix time."""
        with self._lock:
            findings = self._analysis.recent_findings()
            costs = Counter[str]()
            for finding in findings:
                costs[finding.cause] += finding.cost  # type: ignore[assignment]
            for cause in FindingCause:
                self._metrics.set(metrics.SLOWDOWN, costs[cause], str(cause))
            self._metrics.clear(metrics.STRAGGLER)
            if named := self._recent_straggler(findings, now):
                self._metrics.set(metrics.STRAGGLER, named[1].cost, str(named[0]), str(named[1].cause))

    def fill(self, status: Status, recent: Tally, whole: Tally, now: float) -> None:
        """Set the findings and verdicts of /status, given the workers' lags in recent rounds and in the whole run."""
        with self._lock:
            status.findings = tuple(self._analysis.recent_findings())
            status.overall_findings = tuple(self._analysis.overall_findings())
            status.account = self._analysis.account()
            straggler = self._recent_straggler(status.findings, now)
            status.verdict = _verdict(straggler, recent, self._since)
            status.overall_verdict = _verdict(self._worst(status.overall_findings, None), whole)

    def of_workers(self, workers: Workers, findings: Sequence[Finding]) -> dict[int, tuple[tuple[str, ...], str]]:
        """Return the verdicts and their cause for each worker that has any."""
        causes = {worker: finding.cause for finding in reversed(findings) for worker in finding.workers}
        if self._waits_for_all or not causes:
            return {worker: ((MAKES_WAIT,), cause) for worker, cause in causes.items()}
        stale = outstanding({worker: mean(stats.contended) for worker, stats in workers.items()}, STALE_UPDATES)
        return {worker: ((SLOW, STALE) if worker in stale else (SLOW,), cause) for worker, cause in causes.items()}

    def _recent_straggler(self, findings: Sequence[Finding], now: float) -> tuple[int, Finding] | None:
        named = self._worst(findings, self._straggler)
        worker = named[0] if named else None
        if worker != self._straggler:
            self._straggler = worker
            self._since = now
        return named

    def _worst(self, findings: Sequence[Finding], before: int | None) -> tuple[int, Finding] | None:
        """Return the straggler and its finding, or None.

        The previous straggler, `before`, is kept if it is about as slow.
        """
        finding = next((finding for finding in findings if finding.workers), None) if self._waits_for_all else None
        if finding is None or finding.worst is None:
            return None
        if before is not None and before != finding.worst and before in finding.workers:
            lost = self._analysis.recent().lost.values()
            if sum(each[before] for each in lost) >= AS_SLOW * sum(each[finding.worst] for each in lost):
                return before, finding
        return finding.worst, finding


def _view(worker: int | None, sampled: Sequence[Samples]) -> dict[str, Any]:
    """Return the mean of some workers' samples, in seconds per step."""
    lines = samples.mean(each.divided_lines() for each in sampled)
    stacks = samples.mean(each.divided_stacks() for each in sampled)
    joined = samples.summed(*({Stack(stack.frames): seconds} for stack, seconds in stacks.items()))
    bounded = Samples(stacks=joined).plus(Samples(), samples.MAX_ENTRIES).stacks
    return {
        "worker": worker,
        "step_seconds": sum(stacks.values()),
        "lines": [
            {"location": line.location and asdict(line.location), "call": line.call, "part": line.part, "seconds": own}
            for line, own in samples.by_location(lines)[:SHOWN_LINES]
        ],
        "stacks": [{"frames": stack.frames, "seconds": seconds} for stack, seconds in bounded.items()],
    }


def _verdict(named: tuple[int, Finding] | None, lags: Tally, since: float | None = None) -> Verdict | None:
    """Return the `verdict` of /status, which names one worker."""
    if named is None:
        return None
    worker, finding = named
    total = sum(lags.lag.values())
    lag = max(0.0, lags.lag[worker])
    rounds = max(1, lags.rounds)
    return Verdict(
        worker=worker,
        lag_share=min(1.0, lag / total) if total > 0 else 0.0,
        lag_seconds=lag / rounds,
        round_seconds=max(0.0, lags.seconds) / rounds,
        cost=finding.cost,
        cause=finding.cause,
        since=since,
    )
