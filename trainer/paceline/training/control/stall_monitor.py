"""Collect the reports of idle workers on the control server, announce a stall, and end it at the timeout.

A report takes this path:

1. In each worker, `WorkerWatch` samples the training thread, and appends a record to the worker's log. Once the worker
   has been idle for half of the stall limit, the record holds an `IdleReport`.
2. The `WorkerRelay` in the worker's supervisor then connects to the control server, and sends REPORT frames. If the
   records stop, because a call holds the GIL or the worker is stopped, `FrozenRanks` writes the reports. The relay
   disconnects when the worker continues.
3. The connection's thread keeps the latest report, in `serve`. A broken connection withdraws the report, and the relay
   connects again for its next one.
4. The main thread passes the reports to the `StallTracker`, in `poll`, and logs its events. If the stall has timed out,
   it fails the attempt.

Where the others continue without a hung worker, only that worker is ended. The answer to its next report then gives the
reason, and its supervisor records that and kills it, so that it is replaced.
"""

import logging
import threading
import time
from typing import Any

from paceline.base.transport.channel import Channel
from paceline.base.transport.frames import FrameKind, Header
from paceline.base.transport.messages import IdleAnswer
from paceline.diagnosis.analysis.training_statistics import TrainingStatistics
from paceline.diagnosis.stalls.idle_report import IdleReport
from paceline.diagnosis.stalls.tracker import Event, Stall, StallTracker
from paceline.training.control.membership import Membership
from paceline_core.errors import WorkerHung
from paceline_core.failures import stalls
from paceline_core.failures.process import Process
from paceline_core.failures.states import ProcessEnd
from paceline_core.lifecycle.launch import ProcessSettings

POLL_SECONDS = 0.5
log = logging.getLogger("paceline")


class StallMonitor:
    """The stall state of one training. Connection threads store reports, and the main thread judges them in `poll`.

    A worker is connected only while it is idle, so a report lasts as long as its connection.

    Steps through paceline.distribute() that wait for all workers time out by themselves. This class enforces the
    timeout elsewhere: in scripts that use torch.distributed themselves, in rings on devices, and where the others
    continue. It enforces `runPolicy.stallTimeoutSeconds` everywhere.
    """

    def __init__(self, launch: ProcessSettings, membership: Membership, measured: TrainingStatistics) -> None:
        self._timeout = launch.step_limit
        self._stall_timeout = launch.stall_timeout
        self._is_ring = launch.spec.ring
        self._replaces = launch.replaced and launch.replay is None and not launch.spec.knobs.waits_for_all
        self._membership = membership
        self._measured = measured
        self._lock = threading.Lock()
        self._reports: dict[int, tuple[Header, IdleReport]] = {}  # With the HELLO of the connection.
        self._to_replace: dict[tuple[int, int], str] = {}  # The reason, by worker and incarnation.
        self._polled = 0.0
        self.tracker = StallTracker(None, self._timeout, True, launch.stall_timeout, stalls.hint(launch.stall_timeout))

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any]) -> None:
        """Receive a worker's reports until it continues. Each answer says whether it must exit."""
        try:
            channel.reply(FrameKind.READY)
            while True:
                report = channel.message(channel.header(idle=True), IdleReport)
                self._membership.check_newest(hello.worker, hello.incarnation)
                with self._lock:
                    self._reports[hello.worker] = hello, report
                    reason = self._to_replace.get((hello.worker, hello.incarnation))
                channel.reply(FrameKind.VALUE, IdleAnswer(reason))
        finally:
            with self._lock:
                if hello.worker in self._reports and self._reports[hello.worker][0] is hello:
                    del self._reports[hello.worker]

    def frozen_stacks(self) -> dict[str, Any]:
        """Return the body of /stacks: the stacks of the workers that cannot serve their own."""
        with self._lock:
            frozen = {str(worker): report.stacks for worker, (_, report) in self._reports.items() if report.frozen}
        return {"workers": frozen}

    def poll(self, is_saving: bool = False) -> None:
        """Update the tracker, and act on its events. `is_saving` means that a checkpoint is in progress."""
        if not (self._reports or self.tracker.latest) or time.monotonic() < self._polled + POLL_SECONDS:
            return
        self._polled = time.monotonic()
        membership = self._membership
        present = membership.presence(0.0)[0]
        with self._lock:
            reports = {
                worker: report
                for worker, (hello, report) in self._reports.items()
                if worker in present and hello.incarnation >= membership.incarnation(worker)
            }
        is_at_rest = len(reports) == len(present) and not membership.awaits_replacement()
        step = self._measured.typical_step_seconds()
        events = self.tracker.update(self._polled, self._processes(reports, present), reports, step, is_at_rest)
        if text := self.tracker.announcement(events):
            log.warning("%s", text)
        stall = self.tracker.current
        reasons = {}
        # Workers that all wait may be waiting for a server, or for the storage.
        may_await_server = all(report.waiting and (is_saving or not report.native) for report in reports.values())
        if stall is not None and Event.TIMED_OUT in events:
            membership.fail(WorkerHung(self._ending(stall, self._timeout)))
        elif stall is not None and self._stall_timeout and Event.STOOD_STILL in events and not may_await_server:
            membership.fail(WorkerHung(self._ending(stall, self._stall_timeout)))
        elif stall is not None and self._replaces:
            for worker in stall.hung:
                key = worker, membership.incarnation(worker)
                if (limit := self._exceeded(reports[worker])) and self._has_steps_left(worker, len(present)):
                    reasons[key] = self._to_replace.get(key) or self._ending(stall, limit)
        with self._lock:
            self._to_replace = reasons

    def _processes(self, reports: dict[int, IdleReport], present: set[int]) -> list[Process]:
        steps = {rank: each.step or None for rank, each in self._measured.workers.items()}
        workers = [Process(rank, each.node, steps[rank], each.position()) for rank, each in reports.items()]
        workers += [Process(rank, step=steps[rank]) for rank in present - reports.keys()]
        if self._is_ring:  # NCCL, unlike gloo, keeps waiting for a peer that has exited.
            workers += [Process(rank, step=steps[rank], end=ProcessEnd(0)) for rank in self._membership.left]
        return workers

    def _has_steps_left(self, worker: int, present: int) -> bool:
        """Return False if a worker may be past its last step, for example uploading its results."""
        total_steps = self._membership.members[worker].total_steps
        return self._measured.workers[worker].step < total_steps if total_steps else present > 1

    def _exceeded(self, report: IdleReport) -> float | None:
        """Return the timeout that a hung worker has exceeded, or None."""
        if self._stall_timeout is not None and report.has_stood_still(self._stall_timeout):
            return self._stall_timeout
        return self._timeout if report.still_seconds >= self._timeout else None

    def _ending(self, stall: Stall, timeout: float) -> str:
        """Log every stack if the stall timeout ends this stall, and return the message."""
        if timeout is self._stall_timeout:
            log.warning("%s", stall.log_text(len(stall.reports)))
        return f"{stall.ending(timeout)}: {stall.where()}"
