"""The current verdict on the workers: which one delays the others, since when, and why."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from paceline.telemetry.server.worker_statistics import WorkerStatistics, mean
from paceline_core.attribution import Cause, Lags, cause, causes, outstanding, own_seconds

# The smallest differences that count.
SLOW_SECONDS = 0.002
STALE_UPDATES = 1.0
MAKES_WAIT = "makes the others wait"
SLOW = "slow"
STALE = "stale"
Workers = Mapping[int, WorkerStatistics]


class Verdicts:
    """The straggler verdicts of one training. Its only state is the current straggler and when it was named."""

    def __init__(self, lags: Lags) -> None:
        self._lags = lags
        self._named: int | None = None
        self._since = 0.0

    def current(self, now: float) -> dict[str, Any] | None:
        """Return the worker that currently delays the others, or None if rounds name none. `now` is Unix time."""
        verdict = self._lags.recent.verdict()
        named = verdict.worker if verdict else None
        if named != self._named:
            self._named = named
            self._since = now
        return None if verdict is None else {**asdict(verdict), "since": self._since}

    def overall(self) -> dict[str, Any] | None:
        """Return the worker that delayed the others over the whole run, if any."""
        verdict = self._lags.whole.verdict()
        return None if verdict is None else asdict(verdict)


def with_cause(verdict: dict[str, Any] | None, workers: Workers) -> dict[str, Any] | None:
    """Add the cause to a verdict, if there is one."""
    if verdict is None:
        return None
    return verdict | {"cause": cause(verdict["worker"], _phases(workers), verdict["lag_seconds"])}


def of_workers(
    workers: Workers, straggler: dict[str, Any] | None, waits_for_all: bool
) -> dict[int, tuple[list[str], Cause]]:
    """Return the verdicts and their cause for each worker that has any. `straggler` comes from `with_cause`."""
    if waits_for_all:
        return {straggler["worker"]: ([MAKES_WAIT], straggler["cause"])} if straggler else {}
    phases = _phases(workers)
    slow = outstanding({worker: own_seconds(step) for worker, step in phases.items()}, SLOW_SECONDS)
    if not slow:
        return {}
    stale = outstanding({worker: mean(stats.contended) for worker, stats in workers.items()}, STALE_UPDATES)
    return {w: ([SLOW, STALE] if w in stale else [SLOW], why) for w, why in causes(slow, phases).items()}


def _phases(workers: Workers) -> dict[int, dict[str, float]]:
    return {worker: phases for worker, stats in workers.items() if (phases := stats.phases())}
