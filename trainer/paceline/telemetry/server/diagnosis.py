"""The current diagnosis of a training: its findings, and the verdicts on single workers that follow from them."""

import threading
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from paceline.telemetry import metrics
from paceline.telemetry.metrics import Instruments
from paceline.telemetry.server.step_matching import MatchedStep
from paceline.telemetry.server.worker_statistics import WorkerStatistics, mean
from paceline_core.attribution import Tally, outstanding, own_seconds
from paceline_core.diagnosis.analysis import Analysis
from paceline_core.diagnosis.explanation import main_cause
from paceline_core.diagnosis.findings import Cause, Finding
from paceline_core.diagnosis.measurements import WorkerFacts
from paceline_core.knobs import Knobs

# The smallest differences that count.
SLOW_SECONDS = 0.002
STALE_UPDATES = 1.0
MAKES_WAIT = "makes the others wait"
SLOW = "slow"
STALE = "stale"
Workers = Mapping[int, WorkerStatistics]


class Diagnosis:
    """The analysis of one training, with its straggler: the worst worker of the most costly finding that names any.

    Report connections' threads add steps, and HTTP threads read. It has its own lock, so that no update waits for it.
    """

    def __init__(self, world_size: int, knobs: Knobs, instruments: Instruments) -> None:
        self._waits_for_all = knobs.waits_for_all
        self._metrics = instruments
        self._lock = threading.Lock()
        self._facts = [WorkerFacts()] * world_size
        self._analysis = Analysis(self._facts, knobs.follows_slowest(world_size))
        self._straggler: int | None = None
        self._since = 0.0  # When it was named, in Unix time.

    def add(self, worker: int, facts: WorkerFacts | None, steps: Iterable[MatchedStep]) -> None:
        """Record a worker's facts, and the steps that its report has completed."""
        with self._lock:
            if facts is not None:
                self._facts[worker] = facts
            for step in steps:
                if step.is_typical:
                    self._analysis.add(step.number, step.work)
                    time.sleep(0)  # A report may hold hundreds of steps, and updates need the GIL.

    def export(self, now: float) -> None:
        """Update the metrics with the findings for the recent steps. `now` is Unix time."""
        with self._lock:
            findings = self._analysis.recent_findings()
            costs = Counter[Cause]()
            for finding in findings:
                costs[finding.cause] += finding.cost  # type: ignore[assignment]
            for cause in Cause:
                self._metrics.set(metrics.SLOWDOWN, costs[cause], str(cause))
            self._metrics.clear(metrics.STRAGGLER)
            if named := self._recent_straggler(findings, now):
                self._metrics.set(metrics.STRAGGLER, named[1].cost, str(named[0]), str(named[1].cause))

    def to_json(self, recent: Tally, whole: Tally, now: float) -> dict[str, Any]:
        """Return the fields of /status, given the workers' lags in the recent rounds and in all of them."""
        with self._lock:
            findings = self._analysis.recent_findings()
            overall = self._analysis.overall_findings()
            verdict = _verdict(self._recent_straggler(findings, now), recent)
            return {
                "findings": [asdict(finding) for finding in findings],
                "overall_findings": [asdict(finding) for finding in overall],
                "verdict": verdict and verdict | {"since": self._since},
                "overall_verdict": _verdict(self._worst(overall, None), whole),
            }

    def of_workers(self, workers: Workers, findings: Sequence[Mapping[str, Any]]) -> dict[int, tuple[list[str], Cause]]:
        """Return the verdicts and their cause for each worker that has any. `findings` comes from `to_json`."""
        if self._waits_for_all:
            return {w: ([MAKES_WAIT], finding["cause"]) for finding in reversed(findings) for w in finding["workers"]}
        own = {worker: own_seconds(phases) for worker, stats in workers.items() if (phases := stats.phases())}
        slow = outstanding(own, SLOW_SECONDS)
        if not slow:
            return {}
        stale = outstanding({worker: mean(stats.contended) for worker, stats in workers.items()}, STALE_UPDATES)
        with self._lock:
            periods = self._analysis.recent(), self._analysis.whole
            return {w: ([SLOW, STALE] if w in stale else [SLOW], main_cause(w, *periods)) for w in slow}

    def _recent_straggler(self, findings: Sequence[Finding], now: float) -> tuple[int, Finding] | None:
        named = self._worst(findings, self._straggler)
        worker = named[0] if named else None
        if worker != self._straggler:
            self._straggler = worker
            self._since = now
        return named

    def _worst(self, findings: Sequence[Finding], before: int | None) -> tuple[int, Finding] | None:
        """Return the straggler and its finding. Among equally slow workers, the one named `before` stays."""
        finding = next((finding for finding in findings if finding.workers), None) if self._waits_for_all else None
        if finding is None:
            return None
        if before is not None and before in finding.workers:
            return before, finding
        return max(finding.workers, key=self._analysis.whole.lost[finding.cause].__getitem__), finding


def _verdict(named: tuple[int, Finding] | None, lags: Tally) -> dict[str, Any] | None:
    """Return the `verdict` of /status, which operators and scripts of earlier releases read."""
    if named is None:
        return None
    worker, finding = named
    total = sum(lags.lag.values())
    lag = max(0.0, lags.lag[worker])
    rounds = max(1, lags.rounds)
    return {
        "worker": worker,
        "lag_share": min(1.0, lag / total) if total > 0 else 0.0,
        "lag_seconds": lag / rounds,
        "round_seconds": max(0.0, lags.seconds) / rounds,
        "cost": finding.cost,
        "cause": finding.cause,
    }
