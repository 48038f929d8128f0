"""Periodically estimate whether another strategy would speed up a training whose workers wait for each other."""

import logging
import threading
import time
from collections.abc import Mapping

from paceline.diagnosis.analysis.worker_statistics import WorkerStatistics
from paceline_core.diagnosis import advice
from paceline_core.knobs import Knobs
from paceline_core.updates.simulation import StepTimes

EVERY_SECONDS = 600.0
MAX_WORKERS = 32  # Simulating this many workers takes about one CPU second.
log = logging.getLogger("paceline")


class StrategyAdvice:
    """The latest strategy advice. `mode` is the training's current mode, and `knobs` its behaviour.

    The threads that build /status call `current`, and the `advice` thread makes the estimate.
    """

    def __init__(self, mode: str, knobs: Knobs) -> None:
        self._mode = mode
        self._knobs = knobs
        self._due = 0.0
        self._lock = threading.Lock()
        self._found: advice.Advice | None = None

    def current(self, workers: Mapping[int, WorkerStatistics], someone_waits: bool) -> advice.Advice | None:
        """Return the advice for /status, or None if no worker waits or no other strategy is worthwhile.

        The simulation runs in a background thread, so this call does not block.
        """
        if not someone_waits:
            return None
        now = time.monotonic()
        with self._lock:
            if now >= self._due and len(workers) <= MAX_WORKERS:
                times = advice.step_times({worker: stats.steps.split() for worker, stats in workers.items()})
                if times is not None:
                    self._due = now + EVERY_SECONDS
                    threading.Thread(target=self._estimate, args=(times,), name="advice", daemon=True).start()
        return self._found

    def _estimate(self, times: StepTimes) -> None:
        try:
            self._found = advice.best(advice.compared(times, self._mode, self._knobs), self._mode)
        except Exception as error:  # The advice is optional.
            log.warning("could not estimate whether another strategy would be faster: %r", error)
