"""Tell from another thread how long a worker has made no progress, and where it stands."""

import threading
import time
from itertools import islice

from paceline._torch import collective_waits, thread_stacks
from paceline.control.stalls import own_stacks
from paceline.control.stalls.idle_report import MAX_GROUPS, IdleReport
from paceline.telemetry.worker.phase_clock import PhaseClock


class IdleWatch:
    """The idle time of one worker. Progress is a change of phase or a new collective, so an evaluation can count."""

    def __init__(self, clock: PhaseClock, report_seconds: float) -> None:
        self._clock = clock
        self._report_seconds = report_seconds
        self._progress: object = None
        self._frames: list[thread_stacks.Frame] = []
        self._progressed = 0.0
        self._moved = 0.0  # When the stack last changed.

    def poll(self, thread: int, has_hidden_waits: bool, other_work: object) -> tuple[float, IdleReport | None]:
        """Return the idle seconds, and a report from `report_seconds` on. A change of `other_work` is progress too."""
        now = time.monotonic()
        progress = self._clock.since, collective_waits.operation_count(), other_work
        if progress != self._progress:
            self._progress = progress
            self._progressed = self._moved = now
            return 0.0, None
        idle = now - self._progressed
        threads = thread_stacks.of_all_threads()
        frames = threads.get(thread, [])
        if frames != self._frames:
            self._frames = frames
            self._moved = now
        if idle < self._report_seconds:
            return idle, None
        waiting = own_stacks.is_waiting(frames, has_hidden_waits)
        issued = collective_waits.nccl_operation_counts()
        if self._clock.is_waiting():  # DDP waits inside backward(), and NCCL on the device.
            waiting = True
        elif issued is not None and not waiting:  # With NCCL, any line that reads a tensor may be waiting.
            waiting = None
        counts = issued and dict(islice(issued.items(), MAX_GROUPS))
        stacks = own_stacks.select(threads, thread)
        return idle, IdleReport(idle, now - self._moved, stacks, waiting, has_hidden_waits, collectives=counts)


def thread_to_show(training_thread: int) -> int:
    """Return the training thread, or the main thread if that has ended."""
    is_alive = any(thread.ident == training_thread for thread in threading.enumerate())
    return training_thread if is_alive else threading.main_thread().ident or 0
