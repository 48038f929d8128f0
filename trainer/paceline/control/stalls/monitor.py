"""Collect the reports of idle workers on shard 0 or the coordinator, announce a stall, and end it at the timeout."""

import logging
import statistics
import threading
import time
from typing import Any

from paceline.control.membership import Membership
from paceline.control.stalls import verdict
from paceline.control.stalls.idle_report import IdleAnswer, IdleReport
from paceline.control.stalls.verdict import Stall
from paceline.telemetry.server.training_statistics import TrainingStatistics
from paceline.transport.channel import Channel
from paceline.transport.frames import FrameKind, Header
from paceline_core import limits, stalls
from paceline_core.errors import WorkerHung
from paceline_core.launch import Launch
from paceline_core.number_ranges import ranges
from paceline_core.status import StallStatus

POLL_SECONDS = 0.5
log = logging.getLogger("paceline")


class StallMonitor:
    """The stall state of one training. Connection threads store reports, and the main thread judges them in `poll`.

    A worker is connected only while it is idle, so a report lasts as long as its connection.

    Steps through paceline.distribute() that wait for all workers time out by themselves. This class enforces the
    timeout elsewhere: in scripts that use torch.distributed themselves, in rings on devices, and where the others
    continue.
    """

    def __init__(self, launch: Launch, membership: Membership, measured: TrainingStatistics) -> None:
        self._timeout = launch.step_limit
        self._is_ring = launch.spec.ring
        self._replaces = launch.replaced and launch.replay is None and not launch.spec.knobs.waits_for_all
        self._membership = membership
        self._measured = measured
        self._lock = threading.Lock()
        self._reports: dict[int, tuple[Header, IdleReport]] = {}  # With the HELLO of the connection.
        self._to_replace: dict[tuple[int, int], str] = {}  # The reason, by worker and incarnation.
        self._announced: tuple[int, ...] | None = None  # The hung workers of the current stall.
        self._polled = 0.0
        self.current: StallStatus | None = None  # The stall's entry in /status.

    def serve(self, channel: Channel, hello: Header, _: dict[str, Any]) -> None:
        """Receive a worker's reports until it continues. Each answer says whether it must exit."""
        try:
            channel.reply(FrameKind.READY)
            while True:
                report = IdleReport.from_json(channel.json(channel.header(idle=True)))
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

    def poll(self) -> None:
        """Update the verdict, and act on it."""
        if not (self._reports or self.current) or time.monotonic() < self._polled + POLL_SECONDS:
            return
        self._polled = time.monotonic()
        present = self._membership.presence(0.0)[0]
        with self._lock:
            reports = {
                worker: report
                for worker, (hello, report) in self._reports.items()
                if worker in present and hello.incarnation >= self._membership.incarnation(worker)
            }
        limit = stalls.limit(statistics.median(self._measured.step_seconds() or [0.0]), self._timeout)
        ended = self._membership.left if self._is_ring else ()
        stall = verdict.find(reports, len(present), limit, self._membership.awaits_replacement(), ended)
        self._announce(stall)
        reasons = {}
        if stall is not None and self._is_blocked(stall, len(present)):
            self._membership.fail(WorkerHung(self._timed_out(stall)))
        elif stall is not None and self._replaces:
            for worker in stall.hung:
                if reports[worker].still_seconds >= self._timeout and self._has_steps_left(worker, len(present)):
                    alone = Stall((worker,), (), reports)
                    reasons[worker, self._membership.incarnation(worker)] = self._timed_out(alone)
        with self._lock:
            self._to_replace = reasons

    def _announce(self, stall: Stall | None) -> None:
        hung = None if stall is None else stall.hung
        if hung == self._announced:
            return
        self._announced = hung
        if stall is None:
            self.current = None
            log.warning("the stall is over")
        else:
            self.current = StallStatus(f"{stall.headline()}: {stall.where()}", ranges(stall.hung))
            log.warning("%s", stall.log_text())

    def _is_blocked(self, stall: Stall, present: int) -> bool:
        """Return True if workers with hidden waits stand still, and one has been in a wait for the timeout."""
        timeout = max(self._timeout, self._membership.script_timeout)
        idle = sum(report.native and report.seconds >= timeout for report in stall.reports.values())
        still = {worker for worker, report in stall.reports.items() if report.still_seconds >= timeout}
        # A worker whose stack changes is busy, for example with preparing data for the others.
        return idle == present and still.issuperset(stall.hung) and not still.isdisjoint(stall.waiting)

    def _has_steps_left(self, worker: int, present: int) -> bool:
        """Return False if a worker may be past its last step, for example uploading its results."""
        total_steps = self._membership.members[worker].total_steps
        return self._measured.workers[worker].step < total_steps if total_steps else present > 1

    def _timed_out(self, stall: Stall) -> str:
        advice = f"the limit is {limits.words(self._timeout)}, so raise it if this pause is expected"
        return f"{stall.headline()}; {advice}: {stall.where()}"
