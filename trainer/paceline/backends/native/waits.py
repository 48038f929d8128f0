"""Time the collectives that a script blocks on, and notice a script whose workers never communicate."""

import threading
import time

from paceline._torch import collective_waits
from paceline.telemetry.worker.phase_clock import PhaseClock
from paceline.telemetry.worker.wait_time import Waiting


class CollectiveWaits:
    """The training thread's waits for collectives. `has_communicated` is True once one ran between two steps."""

    def __init__(self, clock: PhaseClock, waiting: Waiting) -> None:
        self.has_communicated = False
        self._clock = clock
        self._waiting = waiting
        self._thread = threading.get_ident()
        self._began = 0.0
        self._has_waited = False
        self._operations = collective_waits.operation_count()
        collective_waits.observe(self._begin, self._end)

    def step_ended(self) -> None:
        """Check whether any process group was used since the first step."""
        if not self.has_communicated:
            operations = collective_waits.operation_count()
            self.has_communicated = self._has_waited or operations is None or operations != self._operations

    def _begin(self) -> bool:
        if self._waiting.active or threading.get_ident() != self._thread:
            return False
        self._waiting.mark(True)
        self._began = time.perf_counter()
        return True

    def _end(self) -> None:
        self._clock.add_wait(time.perf_counter() - self._began)
        self._waiting.mark(False)
        self._has_waited = True
