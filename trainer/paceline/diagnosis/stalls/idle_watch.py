"""Measure, from another thread, how long a worker has made no progress, and capture its stacks."""

from __future__ import annotations

import math
import threading
import time
from dataclasses import replace

from paceline.diagnosis._torch import collective_waits, flight_recorder, thread_stacks
from paceline.diagnosis._torch.code_sites import Owner
from paceline.diagnosis.probe import forward_calls
from paceline.diagnosis.probe.loader_samples import LoaderSamples
from paceline.diagnosis.probe.phase_clock import PhaseClock
from paceline.diagnosis.stalls import own_stacks, working_threads
from paceline.diagnosis.stalls.activity import WINDOW_SECONDS, WorkDetector
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline_core.failures import stalls
from paceline_core.failures.states import Traffic


class IdleWatch:
    """A timer of how long one worker has been idle.

    A change of phase or a new collective counts as progress, so an evaluation can count too.
    """

    def __init__(self, clock: PhaseClock, loaders: LoaderSamples, node: str, report_seconds: float) -> None:
        self.is_blocked = False  # It waited for others at the last poll, without progress since the one before.
        self._loaders = loaders
        self._node = node
        self._traffic: Traffic | None = None
        self._traffic_due = 0.0  # In idle seconds. Reading it is slow, so the intervals double.
        self._clock = clock
        self._report_seconds = report_seconds
        self._progress: object = None
        self._frames: list[thread_stacks.Frame] = []
        self._evaluated = 0.0
        self._allocations: int | None = None
        self._progressed = 0.0
        self._activity = WorkDetector(report_seconds)
        self._activity_from = min(report_seconds / 2, WINDOW_SECONDS)  # Ordinary steps do not pay for it.
        self._moved = 0.0  # When the stack last changed, a model was evaluated, or there was activity.

    def poll(
        self, thread: int, has_hidden_waits: bool, other_work: object, timeout: float | None
    ) -> tuple[float, IdleReport | None]:
        """Return the seconds since the worker's last progress, and a report once they exceed `report_seconds`.

        A change of `other_work` counts as progress too. `timeout` is that of the script's collectives. If it is short,
        the reports begin earlier.
        """
        timeout = timeout if timeout and timeout >= stalls.LEAST_TIMEOUT else None
        now = time.monotonic()
        progress = self._clock.since, collective_waits.operation_count(), other_work
        if progress != self._progress:
            self._progress = progress
            self._progressed = self._moved = now
            self._traffic_due = 0.0
            self._activity.reset()
            self.is_blocked = False
            return 0.0, None
        idle = now - self._progressed
        threads = thread_stacks.of_all_threads()
        frames = threads.get(thread, [])
        if frames != self._frames or self._clock.last_evaluation != self._evaluated:
            self._frames = frames
            self._evaluated = self._clock.last_evaluation
            self._moved = now
        waiting = own_stacks.is_waiting(frames, has_hidden_waits)
        # Outside the sample, a stream's waits have no events, so a busy device may be waiting.
        may_wait = not self._clock.is_sampled and self._clock.is_device_idle() is False
        self.is_blocked = waiting is True or may_wait or self._clock.is_waiting()
        if idle >= self._activity_from:
            # Any line may wait for the device, as `loss.item()` does, unless that has nothing queued.
            on_device = self._clock.is_on_device
            waits = waiting is True or self._clock.is_waiting() or (on_device and not self._clock.is_device_idle())
            if self._activity.has_worked(now, working_threads.of_this_process(threads, thread, waits, on_device)):
                self._moved = now
            # A thread spins alike whether the device computes or hangs, but only in the first case do operators start.
            if (allocations := self._clock.device_allocations()) != self._allocations:
                self._allocations = allocations
                self._moved = now
        if idle < min(self._report_seconds, stalls.limit(0.0, timeout or math.inf) / 2):
            return idle, None
        if has_hidden_waits and idle >= self._traffic_due:
            self._traffic = read_traffic()
            self._traffic_due = 2 * idle
        on_device = collective_waits.has_group_on_device()
        if self._clock.is_waiting():  # DDP waits inside backward(), and NCCL on the device.
            waiting = True
        elif any(function == thread_stacks.AWAITS_BATCH for _, _, function in frames):
            waiting = False
            sites = [site for site in reversed(self._loaders.stack()) if site.owner is Owner.USER]
            threads[thread] = [(site.file, site.line, site.function) for site in sites] + frames
        elif not waiting and on_device:
            waiting = None
        stacks = own_stacks.select(threads, thread)
        still = now - self._moved
        return idle, IdleReport(
            idle, still, stacks, waiting, has_hidden_waits, False, self._traffic, self._node, timeout, on_device
        )


def read_traffic() -> Traffic | None:
    """Return this process's latest collectives and forward passes, or None if it has no process group."""
    traffic = flight_recorder.read()
    return traffic and replace(traffic, forward_calls=forward_calls.of_process().read())


def thread_to_show(training_thread: int) -> int:
    """Return the ID of the training thread or, if that thread has ended, of the main thread."""
    is_alive = any(thread.ident == training_thread for thread in threading.enumerate())
    return training_thread if is_alive else threading.main_thread().ident or 0
