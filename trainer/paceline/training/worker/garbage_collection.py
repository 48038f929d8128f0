"""Run Python's full garbage collections at the same steps on all workers, so that their pauses overlap."""

import gc
import logging
import os
import threading
import time
from collections.abc import Callable

NEVER = 2**31 - 1  # The largest threshold that Python accepts.
# A script is no longer stepping once it has made no step for this long, and for this many times its last step.
MIN_IDLE_SECONDS = 10.0
IDLE_STEPS = 3
CHECK_SECONDS = 1.0
log = logging.getLogger("paceline")


class ScheduledCollection:
    """One worker's schedule of full collections. Those of the young generations, which are short, stay automatic.

    Automatic full collections are off only while the script is stepping, so garbage cannot pile up during a long
    evaluation or in a forked DataLoader worker. The training thread calls `step_ended`, and the `garbage` thread calls
    `check_idle`. A callback of the collector could do that too, but would swallow the exceptions of signal handlers.
    """

    def __init__(self, every_steps: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._every_steps = every_steps
        self._clock = clock
        self._stepped_at: float | None = None
        self._idle_at = 0.0
        self._threshold: int | None = None  # The script's own threshold for full collections, while they are off.
        self._lock = threading.Lock()

    def start(self) -> None:
        """Start watching for pauses between steps, and for forks."""
        os.register_at_fork(after_in_child=self._turn_on)
        threading.Thread(target=self._watch, name="garbage", daemon=True).start()

    def step_ended(self, number: int) -> None:
        """Turn automatic full collections off, and collect if it is due after this step."""
        with self._lock:
            now = self._clock()
            step_seconds = 0.0 if self._stepped_at is None else now - self._stepped_at
            self._stepped_at = now
            self._idle_at = now + max(MIN_IDLE_SECONDS, IDLE_STEPS * step_seconds)
            young, middle, full = gc.get_threshold()
            if full != NEVER:
                self._threshold = full
                gc.set_threshold(young, middle, NEVER)
        if number % self._every_steps == 0:
            gc.collect()

    def check_idle(self) -> None:
        """Turn automatic full collections on until the next step, if the script has stopped stepping."""
        with self._lock:
            if self._clock() >= self._idle_at:
                self._turn_on()

    def _turn_on(self) -> None:
        young, middle, full = gc.get_threshold()
        if full == NEVER and self._threshold is not None:
            gc.set_threshold(young, middle, self._threshold)

    def _watch(self) -> None:
        try:
            while True:
                time.sleep(CHECK_SECONDS)
                self.check_idle()
        except Exception as error:
            log.warning("garbage is now collected in full only after steps: %r", error)
