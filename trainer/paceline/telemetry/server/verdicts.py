"""The current verdict on the workers: which one delays the others, since when, and why."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from paceline.telemetry.server.worker_statistics import WorkerStatistics, mean
from paceline_core.attribution import Cause, Lags, Tally, cause, outstanding, own_seconds

# The smallest differences that count.
SLOW_SECONDS = 0.002
STALE_UPDATES = 1.0
MAKES_WAIT = "makes the others wait"
SLOW = "slow"
STALE = "stale"


class Verdicts:
    """The straggler verdicts of one training. Its only state is the current straggler and when it was named."""

    def __init__(self, lags: Lags, workers: Mapping[int, WorkerStatistics], waits_for_all: bool) -> None:
        self._lags = lags
        self._workers = workers
        self._waits_for_all = waits_for_all
        self._named: int | None = None
        self._since = 0.0

    def verdict(self, now: float) -> dict[str, Any] | None:
        """Return the worker that currently delays the others, or None if rounds name none. `now` is Unix time."""
        verdict = self._describe(self._lags.recent)
        named = verdict["worker"] if verdict else None
        if named != self._named:
            self._named = named
            self._since = now
        return None if verdict is None else {**verdict, "since": self._since}

    def overall(self) -> dict[str, Any] | None:
        """Return the worker that delayed the others over the whole run, if any."""
        return self._describe(self._lags.whole)

    def of_workers(self) -> dict[int, tuple[list[str], Cause]]:
        """Return the verdicts and their cause for each worker that has any."""
        if self._waits_for_all:
            named = self._describe(self._lags.recent)
            return {named["worker"]: ([MAKES_WAIT], named["cause"])} if named else {}
        own = {w: own_seconds(p) if (p := stats.phases()) else None for w, stats in self._workers.items()}
        slow = outstanding(own, SLOW_SECONDS)
        stale = outstanding({w: mean(self._workers[w].contended) for w in self._workers}, STALE_UPDATES) if slow else ()
        return {w: ([SLOW, STALE] if w in stale else [SLOW], self._cause(w, None)) for w in slow}

    def _describe(self, tally: Tally) -> dict[str, Any] | None:
        verdict = tally.verdict()
        return (
            None if verdict is None else {**asdict(verdict), "cause": self._cause(verdict.worker, verdict.lag_seconds)}
        )

    def _cause(self, worker: int, late: float | None) -> Cause:
        return cause(worker, {w: p for w, stats in self._workers.items() if (p := stats.phases())}, late)
